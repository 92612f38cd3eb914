"""The command that plays the launcher's schedules, and its mutants. Whole runs are in ``tests/chaos/test_runs.py``."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from chaos import network
from chaos.__main__ import HELD, NOTHING, main
from chaos.launcher import folders
from chaos.launcher.checkers import CHECKERS
from chaos.launcher.mutants import MUTANTS, Mutant
from chaos.launcher.schedule import Fault, Kind, Schedule, draw
from chaos.processes import ROOT, marked, owner_lives
from chaos.under_test import edits
from tests.launcher.launches import until


def test_schedules_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["launcher", "--seed", "3,9", "--count", "2", "--list"]) == HELD
    assert capsys.readouterr().out == "".join(f"{draw(seed)}\n" for seed in (3, 4, 9, 10))


def test_without_namespaces_nothing_passes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setattr(network, "missing_for_namespaces", lambda: "namespaces need root")
    assert main(["launcher", "--seed", "3", "--keep", str(tmp_path)]) == NOTHING
    assert "seed 3: could not run: namespaces need root" in capsys.readouterr().out


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutants_fit_the_product_as_it_is(mutant: Mutant) -> None:
    edits.check([mutant.edit])
    assert mutant.caught_by in CHECKERS


@pytest.mark.slow
@pytest.mark.skipif(bool(network.missing_for_namespaces()), reason="needs network namespaces")
def test_a_killed_harness_leaves_no_host(tmp_path: Path) -> None:
    pause = Fault(kind=Kind.PAUSE, step=5, slots=(0,), lasts_s=90)
    folders.write_schedule(tmp_path, Schedule(hosts=1, fewest=1, most=1, faults=(pause,)))
    command = [sys.executable, "-m", "chaos", "replay", tmp_path, "--keep", tmp_path / "again"]

    def marks() -> set[str]:
        return {p.mark for p in marked() if _works_below(p.pid, tmp_path)}

    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL) as harness:
        try:
            until(marks)
            (mark,) = marks()
        finally:
            harness.kill()
    until(lambda: not owner_lives(mark))
    assert not list(marked(mark))
    assert mark not in network.marks_of_namespaces()


def _works_below(pid: int, folder: Path) -> bool:
    try:
        return Path(f"/proc/{pid}/cwd").readlink().is_relative_to(folder)
    except OSError:
        return False
