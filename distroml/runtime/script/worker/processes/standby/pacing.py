"""Measures how much a rehearsal delays the ranks of its host, and decides when it may run.

Ranks wait for each other, so the delays of all rehearsals of a job add up. Each has an equal part of the budget.
"""

from __future__ import annotations

import math
import os
import re
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.host.capacity import Quota
from distroml.common.host.cgroups import read_text
from distroml.common.host.process_tree import descendants_of, read_proc, threads_of
from distroml.runtime.script.worker.processes.descendants import cpu_time_s, is_expendable

BUDGET_SHARE, NOISE_SHARE = 0.02, 0.005
"""The share of the time by which ranks may be delayed, and the delay that they have even beside idle cores."""
SAVED_S: Final = 10.0
"""The longest time over which an unused budget is saved up."""
BUSY_SHARE: Final = 0.03
"""The share of a core below which a thread only polls, so that its delay holds up no step."""
SURVEY_S: Final = 5.0
MAX_THREADS: Final = 256
"""The number of the ranks' threads that are followed. Those that have computed most are chosen."""


class Times(NamedTuple):
    """How long a thread has run, and how long it has waited for a core."""

    ran_s: float
    waited_s: float


class Lap(NamedTuple):
    """What has happened between two looks."""

    length_s: float
    used_s: float
    """The CPU time of the rehearsal."""
    delay_s: float
    """The time that the ranks have waited for a core; infinite if the kernel does not tell, or has throttled them."""


def delay_s(before: Mapping[Path, Times], after: Mapping[Path, Times], length_s: float) -> float:
    """Return the time that the busy ones among these threads have waited for a core."""
    total_s = 0.0
    for thread in before.keys() & after.keys():
        ran_s = after[thread].ran_s - before[thread].ran_s
        waited_s = after[thread].waited_s - before[thread].waited_s
        if ran_s >= BUSY_SHARE * length_s:
            total_s += max(0.0, waited_s - NOISE_SHARE * ran_s)
    return total_s


def balance_after(balance_s: float, lap: Lap, *, ranks: int, cpus: float) -> float:
    """Return the delay that a rehearsal may still cause. While that is negative, it must stand still.

    Args:
        ranks: the number of the job's ranks, each of which may have a rehearsal.
        cpus: the cores that it may use, which under a quota may be less than one.
    """
    share = BUDGET_SHARE / ranks
    caused_s = min(lap.used_s / min(1.0, cpus), lap.delay_s)
    return min(share * SAVED_S, balance_s + share * lap.length_s - caused_s)


def pause_s(balance_s: float, *, ranks: int) -> float:
    """Return how long a rehearsal must stand still until its balance is no longer negative."""
    return -balance_s * ranks / BUDGET_SHARE


class Meter:
    """The source of the laps of one rehearsal, which has only just started."""

    def __init__(self, quota: Quota | None) -> None:
        self._quota = quota
        self._at_s, self._surveyed_s, self._used_s = time.monotonic(), -math.inf, 0.0
        self._throttles = _throttles(quota)
        self._times: dict[Path, Times] = {}
        self._has_times = _times_of(Path("/proc/self")).ran_s > 0

    def lap(self, pids: Collection[int]) -> Lap:
        """Return what has happened since the last call. ``pids`` are the rehearsal's processes."""
        now_s, used_s, throttles = time.monotonic(), cpu_time_s(pids), _throttles(self._quota)
        length_s, times = now_s - self._at_s, {thread: _times_of(thread) for thread in self._times}
        is_known = self._has_times and throttles == self._throttles
        waited_s = delay_s(self._times, times, length_s) if is_known else math.inf
        lap = Lap(length_s, max(0.0, used_s - self._used_s), waited_s)
        if now_s - self._surveyed_s >= SURVEY_S:
            self._surveyed_s, times = now_s, _busiest_threads(pids)
        self._at_s, self._used_s, self._throttles, self._times = now_s, used_s, throttles, times
        return lap


def _busiest_threads(but_for: Collection[int]) -> dict[Path, Times]:
    """Return the threads that have computed most in all ranks of this node, whose workers have one parent."""
    pids = {*descendants_of(os.getppid(), but_for), *descendants_of(os.getpid(), but_for)}
    if not is_expendable(os.getpid()):  # or all are, as in a pod without a memory request
        pids = {pid for pid in pids if not is_expendable(pid)}
    times = {
        thread: _times_of(thread) for pid in pids - {os.getpid()} for thread in threads_of(pid)
    }
    return dict(sorted(times.items(), key=lambda item: -item[1].ran_s)[:MAX_THREADS])


def _times_of(thread: Path) -> Times:
    ran_ns, waited_ns, *_ = read_proc(thread / "schedstat").split() or (b"0", b"0")
    return Times(int(ran_ns) / 1e9, int(waited_ns) / 1e9)


def _throttles(quota: Quota | None) -> list[str]:
    """Return a value that changes whenever the quota has held up its group."""
    return re.findall(r"nr_throttled \d+", read_text(quota.group / "cpu.stat")) if quota else []
