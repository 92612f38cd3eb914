"""For how long each run has lasted, by this node's own monotonic clock.

The log says when a run first started, by the clock of whoever led then. Clocks of two nodes may be
an hour apart, and one may be set while a run lasts. So each node, leader or not, notes for itself
when it sees a run start. Only a node that missed the start has to trust the wall clocks, and only
once: later adjustments have no effect.
"""

from __future__ import annotations

from collections.abc import Iterable

from distroml.model import Event, Job, JobStatus
from distroml.runtime.coordinator.facts import Now

MAX_NOTED = 100_000
"""Limit on remembered starts; the oldest is evicted and falls back to the wall clocks."""


class RunClocks:
    """When runs began, in monotonic seconds of this node."""

    def __init__(self) -> None:
        self._began_s: dict[str, float] = {}

    def note(self, events: Iterable[Event], now_s: float) -> None:
        """Record an entry that was just applied, unless it is an old one replayed after a
        restart."""
        for event in events:
            if event.job_id is None or event.type not in ("state", "removed"):
                continue
            status = event.data.get("status")
            if status == JobStatus.STARTING and event.data.get("generation") == 1:
                self._remember(event.job_id, now_s)
            elif event.type == "removed" or JobStatus(str(status)).is_terminal:
                self._began_s.pop(event.job_id, None)

    def began_s(self, job: Job, now: Now) -> float:
        """When a job's run began; derived from the wall clocks if this node did not see it
        start."""
        known = self._began_s.get(job.job_id)
        if known is not None:
            return known
        lasted_s = max(0.0, now.wall_s - (job.started_at or now.wall_s))
        return self._remember(job.job_id, now.monotonic_s - lasted_s)

    def _remember(self, job_id: str, began_s: float) -> float:
        while len(self._began_s) >= MAX_NOTED:
            del self._began_s[next(iter(self._began_s))]
        return self._began_s.setdefault(job_id, began_s)
