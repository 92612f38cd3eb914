"""A standby process yields to a busy rank, and always gets its priority back."""

from __future__ import annotations

import math
import os
import subprocess
from pathlib import Path

import pytest

from distroml.runtime.script.worker.processes.standby import priority
from distroml.runtime.script.worker.processes.standby.priority import Yielding
from tests.launcher.launches import until


def nice_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/autogroup").read_text().split()[-1])


@pytest.fixture
def standby():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as process:
        yield process.pid


@pytest.fixture
def rank(monkeypatch):
    """A list with the CPU time that the rank uses between two looks."""
    rate, used = [1e6], [0.0]

    def cpu_time_s(_):
        used[0] += rate[0]
        return used[0]

    monkeypatch.setattr(priority, "cpu_time_s", cpu_time_s)
    monkeypatch.setattr(priority, "LAP_S", 0.01)
    return rate


@pytest.mark.parametrize(
    ("rank_share", "own_share", "is_worth"),
    [(1.0, 0.01, True), (0.45, 0.45, True), (0.45, 0.01, False), (0.05, 0.9, False)],
    ids=["no idle moment", "crowded by the standby", "crowded by others", "asleep"],
)
def test_it_yields_to_its_rank_and_not_to_other_programs(rank_share, own_share, is_worth):
    assert priority.is_worth_yielding(rank_share, own_share) is is_worth


def test_it_yields_only_while_the_rank_is_busy_and_never_after_the_end(standby, rank):
    yielding = Yielding(standby, [os.getpid()], math.inf)
    for rank[0], nice in ((1e6, 19), (0.0, 0), (1e6, 19)):
        until(lambda nice=nice: nice_of(standby) == nice)
    yielding.end()
    until(lambda: nice_of(standby) == 0)
    assert os.getpriority(os.PRIO_PROCESS, standby) == os.getpriority(os.PRIO_PROCESS, 0)


def test_it_stops_yielding_at_its_limit_although_the_kernel_refuses_some_changes(
    standby, rank, monkeypatch
):
    write, taken, attempts = os.write, [], iter(range(10**6))

    def refusing(descriptor, data):
        if data in (priority.LOWEST, priority.USUAL):
            if next(attempts) % 3 < 2:
                raise BlockingIOError
            write(descriptor, data)
            taken.append(data)
            return len(data)
        return write(descriptor, data)

    monkeypatch.setattr(os, "write", refusing)
    Yielding(standby, [os.getpid()], 0.1)
    until(lambda: taken == [priority.LOWEST, priority.USUAL])
    assert nice_of(standby) == 0


def test_a_process_that_shares_its_session_is_left_alone(rank, monkeypatch):
    opened = []
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process,
        monkeypatch.context() as patch,
    ):
        patch.setattr(os, "open", lambda *arguments: opened.append(arguments))
        Yielding(process.pid, [os.getpid()], math.inf).end()
    assert not opened
