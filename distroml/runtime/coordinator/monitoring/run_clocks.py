"""Run durations, measured on this node's own monotonic clock.

The log records when a run left the queue, by the clock of whoever led then. Clocks of two nodes may be
an hour apart, and one may be set while a run lasts. So each node, leader or not, notes for itself
when it sees a run start. Only a node that missed the start has to trust the wall clocks, and only
once: later adjustments have no effect.
"""

from __future__ import annotations

from collections.abc import Iterable

from distroml.common.lru import trim
from distroml.model import Event, Job, JobStatus
from distroml.runtime.coordinator.monitoring.facts import Now

MAX_NOTED = 100_000
"""Limit on remembered starts; the oldest is evicted and falls back to the wall clocks."""


class RunClocks:
    """When runs last left the queue, in monotonic seconds of this node."""

    def __init__(self) -> None:
        self._began: dict[str, tuple[int, float | None]] = {}
        """The generation with which each job leaves the queue, and the time at which it did."""

    def note(self, events: Iterable[Event], now_s: float) -> None:
        """Record run starts from newly applied events, which must not be a replay after a restart."""
        for event in events:
            if event.job_id is None or event.type not in ("state", "removed"):
                continue
            status, generation = event.data.get("status"), event.data.get("generation", 0)
            if status == JobStatus.QUEUED and generation:
                self._remember(event.job_id, generation + 1, None)
            elif status == JobStatus.STARTING:
                if self._began.get(event.job_id, (1, None)) == (generation, None):
                    self._remember(event.job_id, generation, now_s)
            elif event.type == "removed" or JobStatus(str(status)).is_terminal:
                self._began.pop(event.job_id, None)

    def began_s(self, job: Job, now: Now) -> float:
        """Return when a job last left the queue, using the wall clock if this node did not observe it."""
        generation, began_s = self._began.get(job.job_id, (0, None))
        if began_s is None or generation != job.admitted_generation:
            began_s = now.monotonic_s - max(0.0, now.wall_s - (job.admitted_at or now.wall_s))
            self._remember(job.job_id, job.admitted_generation, began_s)
        return began_s

    def _remember(self, job_id: str, generation: int, began_s: float | None) -> None:
        trim(self._began, MAX_NOTED - 1)
        self._began[job_id] = (generation, began_s)
