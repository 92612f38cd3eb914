"""A worker paces, ends and hands over real processes that rehearse."""

import os
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from distroml.common.host.capacity import capacity
from distroml.common.host.memory import claims
from distroml.common.host.process_tree import state_of
from distroml.runtime.script.worker.processes.descendants import cpu_time_s
from distroml.runtime.script.worker.processes.program import Launch, Recording, Sharing
from distroml.runtime.script.worker.processes.standby import pacing, room, watchdog
from distroml.runtime.script.worker.processes.standby.rehearsal import RehearsalSlot

pytestmark = pytest.mark.integration
SPINS = "while True: pass"
WARMS = "from distroml.runtime.script.inside import rehearsal; rehearsal.await_release()"


@pytest.fixture
def start(tmp_path):
    """Yield a function that starts a rehearsal of some code, and returns its slot and a function that polls it."""
    slots = []

    def start(code, peak_bytes=0):
        launch = Launch([sys.executable, "-c", code], dict(os.environ, WORLD_SIZE="64"), tmp_path)
        slots.append(slot := RehearsalSlot(tmp_path / "programs"))
        slot.start(launch, Recording(b"", {}, peak_bytes), Sharing(has_device=True))
        return slot, lambda: slot.is_warm(launch)

    yield start
    for slot in slots:
        slot.dismiss()


def until(holds):
    deadline_s = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


def test_a_rehearsal_on_a_ranks_core_is_stopped_and_runs_again_when_it_is_needed(start):
    with subprocess.Popen([sys.executable, "-c", SPINS]) as rank:
        try:
            slot, _ = start(SPINS)
            for pid in (rank.pid, slot.program.pid):
                os.sched_setaffinity(pid, [min(os.sched_getaffinity(0))])
            until(lambda: "T" in map(state_of, slot.program.tree()))  # a traced one shows "t"
        finally:
            rank.kill()
    program = slot.take()
    assert "T" not in map(state_of, program.tree())
    used_s = cpu_time_s([program.pid])
    until(lambda: cpu_time_s([program.pid]) > used_s + 0.2)
    program.discard()


def test_a_rehearsal_that_holds_a_lock_is_ended_rather_than_stopped(start, monkeypatch):
    monkeypatch.setattr(pacing, "delay_s", lambda *_: 1.0)
    monkeypatch.setattr(watchdog, "held_lock", lambda *_: "/cache/lock")
    monkeypatch.setattr(watchdog, "MAX_LOCKED_S", 0.5)
    slot, is_warm = start(SPINS)
    until(lambda: is_warm() or slot.obstacle)
    assert slot.obstacle.reason.endswith("cannot be paused while it has locked /cache/lock")


def test_a_rehearsal_that_never_ends_is_ended(start, monkeypatch):
    monkeypatch.setenv("DISTROML_REHEARSE_AFTER", "0")
    monkeypatch.setattr(watchdog, "MAX_RUN_S", 0.3)
    slot, is_warm = start(SPINS)
    until(lambda: is_warm() or slot.obstacle)
    assert "did not end within" in slot.obstacle.reason


def test_a_warm_process_is_gone_when_a_snapshot_has_asked_for_its_memory(
    start, tmp_path, monkeypatch
):
    monkeypatch.setenv("DISTROML_REHEARSE_AFTER", "0")
    slot, is_warm = start(WARMS)
    until(is_warm)
    claims.revoke_all(tmp_path / "programs")
    assert state_of(slot.program.pid) == "Z"
    assert not is_warm()
    assert slot.obstacle.reason == "a snapshot needed its memory"


def test_two_ranks_do_not_count_on_the_same_memory(start):
    most_bytes = room.room_bytes(capacity()) * 2 // 3
    (first, _), (second, _) = start(SPINS, most_bytes), start(SPINS, most_bytes)
    assert first.program is not None
    assert second.program is None
    assert "its host can spare" in second.obstacle.reason


def test_a_warm_process_outlasts_the_recording_of_a_newcomer(start, monkeypatch):
    monkeypatch.setenv("DISTROML_REHEARSE_AFTER", "0")
    slot, is_warm = start(WARMS)
    until(is_warm)
    slot.recording = Recording(b"replayed", {})
    newcomer = SimpleNamespace(pid=os.getpid(), take_recording=lambda: Recording(b"new", {}))
    slot.maintain(newcomer, slot.program.launch, has_stepped=False)
    assert is_warm()
    assert slot.recording.collectives == b"replayed"
