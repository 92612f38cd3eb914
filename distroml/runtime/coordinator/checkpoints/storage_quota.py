"""Storage quota enforcement: when a project reaches its quota, its runs save and return to the queue.

Pure. No commit is rejected because of a quota, so no work is lost. The scheduler starts no jobs of such a project, so
each run exceeds the quota only by its last saves.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from distroml.consensus.accounting.inventory import project_bytes
from distroml.consensus.state import ClusterState
from distroml.model import LIMITABLE, TERMINAL, Event, Job, Preemption
from distroml.model.commands.pausing import PreemptRun
from distroml.runtime.coordinator.checkpoints.retention import surplus
from distroml.runtime.coordinator.decisions import Decision, Turn

MAX_AGE_S: Final = 1.0
"""How long a measurement is used while the state changes: taking one scans all checkpoints of all jobs."""


class StorageMeter:
    """A short-lived cache of the projects that have reached their storage quota."""

    def __init__(self) -> None:
        self._measured = ClusterState()
        self._at_s = float("-inf")
        self._full: frozenset[str] = frozenset()

    def note(self, events: Iterable[Event]) -> None:
        """Expire the cache when a job finishes, so that its files count before the next job starts."""
        if any(event.type == "state" and event.data["status"] in TERMINAL for event in events):
            self._at_s = float("-inf")

    def full(self, state: ClusterState, present: ClusterState, now_s: float) -> frozenset[str]:
        is_old = state is not self._measured and now_s - self._at_s >= MAX_AGE_S
        if is_old or state.projects != self._measured.projects:
            self._measured, self._at_s, self._full = state, now_s, full_projects(state, present)
        return self._full


def full_projects(state: ClusterState, present: ClusterState) -> frozenset[str]:
    """Return the projects at their storage quota, not counting checkpoints about to be retired.

    Args:
        present: the subset of ``state`` that the reconciler examines; see ``queue_window``.
    """
    limits = {
        name: project.quota.stored_bytes
        for name, project in state.projects.items()
        if project.quota.stored_bytes is not None
    }
    if not limits:
        return frozenset()
    stored = project_bytes(state, limits)
    for job in present.active_jobs():
        if job.project in limits:
            stored[job.project] -= sum(
                checkpoint.size_bytes for checkpoint in surplus(present, job)
            )
    return frozenset(name for name, limit in limits.items() if stored[name] >= limit)


def requeue_if_full(turn: Turn, job: Job) -> list[Decision]:
    """Preempt a run whose project is at its storage quota, unless it stores nothing or is already stopping."""
    if job.project not in turn.facts.full or job.status not in LIMITABLE:
        return []
    if job.should_stop or job.should_release_slots or not (job.spec.saves or job.spec.script):
        return []
    preemption = Preemption(reason="preempted because its project ran out of storage")
    command = PreemptRun(job_id=job.job_id, generation=job.generation_number, preemption=preemption)
    return [Decision(action=command, reason=preemption.reason)]
