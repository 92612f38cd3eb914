"""Following a log that grows, is emptied, or is not there."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.runtime.control.masking import Mask
from distroml.runtime.script.worker.progress.metrics.lines import (
    MAX_BEHIND_BYTES,
    MAX_READ_BYTES,
    LineReader,
)


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "worker.log"


def append(log: Path, data: bytes) -> int:
    with log.open("ab") as file:
        return file.write(data)


def test_each_line_behind_the_offset_is_read_once_and_only_when_whole(log: Path) -> None:
    reader = LineReader(log, append(log, b"step=1 loss=9\n"))
    append(log, b"\xff\nstep=2 loss=8\r\nstep=3 loss=7")
    assert reader.read() == [(2, {"loss": 8})]
    assert reader.read() == []
    append(log, b".5\rstep=4 loss=6")
    assert reader.read() == [(3, {"loss": 7.5})]
    assert reader.read(final=True) == [(4, {"loss": 6})]


def test_a_log_may_be_missing_or_be_emptied(log: Path) -> None:
    reader = LineReader(log, 0)
    assert reader.read() == []
    append(log, b"step=1 loss=9\nval_")
    assert reader.read() == [(1, {"loss": 9})]
    log.write_bytes(b"loss=8\n")
    assert reader.read() == [(None, {"loss": 8})]


def test_no_part_of_an_overlong_line_is_read(log: Path) -> None:
    reader = LineReader(log, 0)
    append(log, b"loss=1" + b" " * MAX_READ_BYTES + b"loss=2\nloss=3\n")
    assert reader.read() + reader.read() == [(None, {"loss": 3})]


def test_a_reader_that_is_far_behind_skips_to_the_newest_lines(log: Path) -> None:
    append(log, b"loss=1\n" + b".\n" * MAX_BEHIND_BYTES + b"loss=2\n")
    assert LineReader(log, 0).read() == [(None, {"loss": 2})]


def test_steps_that_begin_anew_in_each_epoch_are_not_those_of_the_run(log: Path) -> None:
    for position in [(0, 10), (0, 20), (1, 10), (1, 20)]:
        append(log, b"epoch %d step %d loss 0.5\n" % position)
    assert [reading.step for reading in LineReader(log, 0).read()] == [10, 20, None, None]


def test_a_report_on_earlier_epochs_keeps_its_steps(log: Path) -> None:
    for position in [(3, 30), (1, 10), (2, 20)]:
        append(log, b"epoch %d step %d accuracy 0.5\n" % position)
    assert [reading.step for reading in LineReader(log, 0).read()] == [30, 10, 20]


def test_a_secret_does_not_become_a_metric(log: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "distroml.runtime.script.worker.progress.metrics.lines.OWN_SECRETS", Mask(["482913"])
    )
    append(log, b"loss=1 pin=482913\n")
    assert LineReader(log, 0).read() == [(None, {"loss": 1})]


def test_the_step_of_a_trainers_dict_is_taken_from_the_bar_that_follows(log: Path) -> None:
    bar = b"\r 50%%|#####     | %d/40 [00:01<00:01, 12.98it/s]"
    append(log, bar % 18 + b"\r    \r{'loss': '3.5', 'epoch': '0.5'}\n" + bar % 20)
    assert LineReader(log, 0).read() == [(20, {"loss": 3.5, "epoch": 0.5})]
