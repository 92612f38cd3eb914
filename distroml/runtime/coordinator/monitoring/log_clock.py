"""Timestamps for the log: Unix seconds that never jump while a recovery is being timed.

Recovery time is a difference of such timestamps. The host's clock may be set at any moment, by hand
or by NTP, so it is followed only while nothing is being timed.
"""

from __future__ import annotations

from collections.abc import Callable

from distroml.model import Job

HOLD_MOST_S = 3600.0
"""Longest time to ignore the host's clock, so that a stuck recovery (no nodes, say) cannot keep
ours wrong forever."""


class LogClock:
    """One node's clock for log entries.

    Args:
        wall: Unix seconds of the host.
        monotonic: returns monotonic time in seconds.
    """

    def __init__(self, wall: Callable[[], float], monotonic: Callable[[], float]) -> None:
        self._wall = wall
        self._monotonic = monotonic
        self._ahead_s = wall() - monotonic()
        self._held_since_s: float | None = None

    def now(self) -> float:
        """Return the current time in Unix seconds, ignoring clock adjustments while a recovery is being timed."""
        now_s = self._monotonic()
        if self._held_since_s is None or now_s - self._held_since_s > HOLD_MOST_S:
            self._ahead_s = self._wall() - now_s
        return now_s + self._ahead_s

    def hold(self, measures: bool) -> None:
        """Set whether a recovery is being timed."""
        if not measures:
            self._held_since_s = None
        elif self._held_since_s is None:
            self.now()
            self._held_since_s = self._monotonic()


def is_measured(job: Job) -> bool:
    """Return whether a job's recovery is being timed, which lasts until its first step or a pause."""
    last = job.incidents[-1] if job.incidents else None
    return (
        last is not None
        and last.first_step_at is None
        and last.generation >= job.admitted_generation
    )
