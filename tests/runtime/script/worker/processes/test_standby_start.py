"""A standby process leaves the CPU to a script that is on the way to its first step."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.worker.processes.program import Launch, Program
from distroml.runtime.script.worker.processes.standby.slot import Activity, is_due

NOW_S = 1000.0


@pytest.mark.parametrize(
    ("imported", "has_met", "quiet_s", "idle_s", "since_step_s", "due"),
    [
        pytest.param("torch", True, 1, 9, None, False, id="imports"),
        pytest.param("torch", False, 5, 9, None, False, id="waits to meet the others"),
        pytest.param("torch", True, 5, 0, None, False, id="loads its data"),
        pytest.param("torch", True, 5, 4, None, True, id="has met and is idle"),
        pytest.param("torch", True, 16, 0, None, True, id="computes without steps"),
        pytest.param("numpy", False, 5, 0, None, True, id="has no framework"),
        pytest.param("torch", True, 99, 0, 0.1, False, id="has just made its first step"),
        pytest.param("torch", True, 0, 0, 1, True, id="trains"),
    ],
)
def test_standby_start_depends_on_the_running_scripts_activity(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    imported: str,
    has_met: bool,
    quiet_s: float,
    idle_s: float,
    since_step_s: float | None,
    due: bool,
) -> None:
    running = Program(Launch(["python", "train.py"], {}, tmp_path), tmp_path)
    running.has_met = has_met
    running.file(line.IMPORTS).write_text(f"{imported} \n")
    os.utime(running.file(line.IMPORTS), (NOW_S - quiet_s, NOW_S - quiet_s))
    stepped_s = None if since_step_s is None else NOW_S - since_step_s
    # Only this module's clock stops: a finalizer that waits with a timeout may run at any moment.
    clock = SimpleNamespace(time=lambda: NOW_S, monotonic=lambda: NOW_S)
    monkeypatch.setattr("distroml.runtime.script.worker.processes.standby.slot.time", clock)
    found = is_due(running, Activity(stepped_s, busy_s=NOW_S - idle_s))
    running.close()
    assert found is due
