"""How the ranks of a drill hash their weights and find their step."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import torch

from distroml.runtime.script.inside.injected.drill import recorder


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_digest_sees_one_element(dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorder, "CHUNK_ELEMENTS", 3000)
    weights = [torch.zeros(100, 100, dtype=dtype).t(), torch.tensor(1.0), torch.zeros(0)]
    before = recorder.digest(weights, sampled=False)
    assert recorder.digest([one.clone() for one in reversed(weights)], sampled=False) == before
    weights[0][-1, -2] = 1
    assert recorder.digest(weights, sampled=False) not in ("", before)


def test_weights_that_cannot_be_read_have_no_digest() -> None:
    assert recorder.digest([torch.ones(2), torch.ones(2, device="meta")], sampled=False) == ""
    assert recorder.digest([], sampled=False) == ""


@pytest.mark.parametrize(
    ("sample", "count", "step"), [("a", 0, 1), ("a", 1, 2), ("b", 0, 3), ("?", 2, 3), ("?", 9, 1)]
)
def test_a_new_process_finds_its_step_by_weights_then_by_counters(
    sample: str, count: int, step: int
) -> None:
    earlier = [
        {"step": at + 1, "sample": one, "optimizer_step": at, "loop_step": None}
        for at, one in enumerate("aabc")
    ]
    marks = {"sample": sample, "optimizer_step": count, "loop_step": None}
    assert recorder.matching_step(earlier, marks) == step


def test_saves_that_are_gone_or_older_after_the_kill_are_missing(tmp_path: Path) -> None:
    for name, at_ns in {"kept.pt": 5, "older.pt": 4, "newer.pt": 6}.items():
        (tmp_path / name).touch()
        os.utime(tmp_path / name, ns=(at_ns, at_ns))
    saves = dict.fromkeys(["kept.pt", "older.pt", "newer.pt", "gone.pt"], 5)
    assert recorder.missing_saves([{}, {"saves": saves}], str(tmp_path)) == ["older.pt", "gone.pt"]
