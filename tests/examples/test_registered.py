from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest

from tests.runtime.datasets.samples import write_dataset

SCRIPT = Path(__file__).parents[2] / "examples" / "registered.py"


def test_the_script_learns_from_a_directory_of_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DISTROML_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(sys, "argv", [str(SCRIPT), str(write_dataset("text", tmp_path / "d", 330))])
    runpy.run_path(str(SCRIPT))
    losses = [float(line.split()[-1]) for line in capsys.readouterr().out.splitlines()]
    assert len(losses) == 4
    assert losses[-1] < losses[0] / 2
