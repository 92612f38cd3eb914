"""Lets a standby process prepare in the moments in which the ranks leave their cores idle, as in a collective.

Only root could undo a process's own nice value. But where Linux schedules each session as a group (an autogroup), the
owner may lower the group's priority and raise it again. Elsewhere, as under a CPU controller, this has no effect.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Collection
from typing import Final

from distroml.runtime.script.worker.processes.descendants import cpu_time_s

LOWEST, USUAL = b"19", b"0"
BUSY_SHARE, WORKING_SHARE, STARVING_SHARE = 0.6, 0.3, 0.05
"""The shares of a core at which a rank keeps it busy, at which it may only be crowded, and at which a process starves."""
LAP_S = 1.0
MAX_YIELDING_S: Final = 60.0
"""How long a plain standby process yields at most, since ranks that leave no idle moment would keep it unready."""
RETRY_S, MAX_RETRIES = 0.02, 1500
"""The kernel takes one change in 0.1 s from all unprivileged processes of a host together."""


def is_worth_yielding(rank_share: float, own_share: float) -> bool:
    """Return whether the rank would gain from it, and not only other programs, given the CPU time of the last lap."""
    return rank_share >= (WORKING_SHARE if own_share >= STARVING_SHARE else BUSY_SHARE)


class Yielding:
    """The thread that keeps one session at the lowest priority while its rank is busy, until ``end``.

    Args:
        pid: the leader of the session. For any other process, nothing is done.
        rank: the processes of the running script.
    """

    def __init__(self, pid: int, rank: Collection[int], limit_s: float) -> None:
        self._ended, self._lock = threading.Event(), threading.Lock()
        self._group: int | None = None
        self._nice = USUAL
        with contextlib.suppress(OSError, RuntimeError):
            if rank and os.getsid(pid) == pid:
                # Unlike the pid, the descriptor cannot come to mean another process.
                self._group = os.open(f"/proc/{pid}/autogroup", os.O_WRONLY)
                work = pid, rank, time.monotonic() + limit_s
                threading.Thread(target=self._run, args=work, name="yielding", daemon=True).start()

    def end(self) -> None:
        """Give the session its usual priority for good: now, or as soon as the kernel takes the change."""
        self._ended.set()
        self._set(is_low=False)

    def _run(self, pid: int, rank: Collection[int], ends_s: float) -> None:
        def clocks() -> tuple[float, float, float]:
            return time.monotonic(), cpu_time_s(rank), cpu_time_s([pid])

        is_worth, last = True, clocks()
        while last[0] < ends_s:
            self._insist(is_low=is_worth)
            if self._ended.wait(LAP_S):
                break
            before, last = last, clocks()
            lap_s, rank_s, own_s = (now - then for now, then in zip(last, before, strict=True))
            is_worth = is_worth_yielding(rank_s / lap_s, own_s / lap_s)
        self._insist(is_low=False)
        with self._lock:
            assert self._group is not None
            os.close(self._group)
            self._group = None

    def _insist(self, *, is_low: bool) -> None:
        for _ in range(MAX_RETRIES):
            if self._set(is_low=is_low):
                return
            time.sleep(RETRY_S)

    def _set(self, *, is_low: bool) -> bool:
        """Try to set the priority, and return False if it is worth another try."""
        with self._lock:
            nice = LOWEST if is_low and not self._ended.is_set() else USUAL
            if self._group is None or nice == self._nice:
                return True
            try:
                os.write(self._group, nice)
            except OSError as error:  # or the process is gone
                return not isinstance(error, BlockingIOError)
            self._nice = nice
            return True
