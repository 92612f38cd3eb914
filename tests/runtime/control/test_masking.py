"""Secrets in what workers print and report."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote_plus

import pytest

from distroml.model.reports import WorkerPhase
from distroml.runtime.agent.log_tail import FINAL_READ_BYTES, MAX_LINE_CHARS, LogTail
from distroml.runtime.control.masking import Mask
from distroml.runtime.control.messages import MetricRecord, Progress
from distroml.runtime.control.worker_side import error_text

SECRET = 's3cr\\ét /"s'


def lines_of(path: Path, *writes: bytes) -> list[str]:
    """What goes into history of a log that is read after each write."""
    tail = LogTail(path)
    tail.mask.add([SECRET])
    lines = []
    with path.open("wb", buffering=0) as file:
        for number, data in enumerate(writes, 1):
            file.write(data)
            lines += tail.poll(final=number == len(writes))
    return lines


@pytest.mark.parametrize(
    "form", [str, repr, json.dumps, quote_plus, str.encode, lambda s: base64.b64encode(s.encode())]
)
def test_the_usual_forms_are_masked(form: Callable[[str], object]) -> None:
    assert Mask([SECRET]).text(str(form(SECRET))).strip("b'\"=") == "***"


def test_each_line_of_a_secret_is_masked_and_all_of_two_that_overlap() -> None:
    mask = Mask(['{\n  "key": "value"\n}\n', "abcdef", "defghi"])
    assert mask.text('[0] {\n[0]   "key": "value"\nabcdefghi') == "[0] {\n[0]   ***\n***"


def test_wherever_a_write_ends_the_secret_is_masked(tmp_path: Path) -> None:
    data = f"it is {SECRET}{SECRET}!\nlast words".encode()
    for at in range(len(data)):
        assert lines_of(tmp_path / "log", data[:at], data[at:]) == ["it is ******!", "last words"]


def test_no_cut_leaves_half_a_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    long = "." * (MAX_LINE_CHARS - 5)
    assert lines_of(tmp_path / "log", (long + SECRET).encode()) == [long + "***"]
    flood = f"{SECRET}\n".encode().ljust(FINAL_READ_BYTES + 1)
    assert SECRET[1:] not in set(lines_of(tmp_path / "log", flood))
    monkeypatch.setattr(error_text, "OWN_SECRETS", Mask([SECRET]))
    assert error_text.clip(SECRET, 5) == "***"


def test_names_of_metrics_are_masked_and_a_phase_is_not() -> None:
    def progress(name: str) -> Progress:
        records = (MetricRecord(1, 0, 0.0, {name: 1.0}),)
        return Progress(generation=1, phase=WorkerPhase.TRAINING, step=1, epoch=0, metrics=records)

    assert Mask(["RAIN"]).within(progress("loss/RAIN")) == progress("loss/***")
