"""Enforcement of time limits: ranks save at a step boundary and exit, and the job is COMPLETED.

Pure; used by ``reconciler``. ``LimitRun`` records that the time is up, and the agents then send the ranks a stop
request. A failure during this is recovered from as usual: the next generation starts from the survivors' state,
receives the same request, and exits without another step. The same applies to a stop requested after a failure. The
wait is bounded: a run that gets no slots or cannot save its state finishes with the checkpoints that it has.
"""

from __future__ import annotations

from distroml.model import LIMITABLE, Job, JobStatus
from distroml.model.commands import LimitRun
from distroml.model.reports import WorkerPhase
from distroml.runtime.coordinator.checkpoints.store_waits import is_only_storing
from distroml.runtime.coordinator.decisions import Decision, Turn, at_work, running
from distroml.runtime.coordinator.lifecycle.completion import (
    place_text,
    stopped_by_failure,
    unsaved_at_limit,
)
from distroml.runtime.coordinator.monitoring.facts import run_duration_s, sighting_of


def reach_limit(turn: Turn, job: Job) -> list[Decision]:
    """Request that a run save its state and exit once it has reached its time limit."""
    limit_s = job.spec.time_limit_s
    if limit_s is None or job.should_stop or job.status not in LIMITABLE:
        return []
    if run_duration_s(job, turn.facts, turn.now) < limit_s:
        return []
    where = place_text(at_work(job, turn.facts).highest_step, job)
    reason = f"the time limit of {limit_s} s was reached at {where}; it saves its state and ends"
    return [Decision(action=LimitRun(job_id=job.job_id, reason=reason), reason=reason)]


def end_overdue(turn: Turn, job: Job) -> list[Decision]:
    """Finish a stopping or time-limited run that has failed to save its state in time."""
    if not job.should_stop or job.status not in LIMITABLE:
        return []
    why = _too_late(turn, job) or _without_slots(turn, job)
    if not why:
        return []
    run = running(job, turn.facts)
    if job.stop_requested:
        return [stopped_by_failure(run, why)]
    return [
        unsaved_at_limit(run, max(at_work(job, turn.facts).highest_step, job.highest_step), why)
    ]


def is_still_finishing(turn: Turn, job: Job) -> bool:
    """Return whether an adapter's ranks still progress after their last step, such as by hashing state."""
    ranks = at_work(job, turn.facts).ranks.values()
    has_begun = any(fact.phase is WorkerPhase.FINISHING and fact.signs_of_life for fact in ranks)
    still_s = turn.now.monotonic_s - sighting_of(job, turn.facts).still_since_s
    return job.spec.script is None and has_begun and still_s < turn.settings.stop_deadline_s


def _over_s(turn: Turn, job: Job) -> float | None:
    """Return the seconds since the run's time limit expired, or None if it has not been reached."""
    if not job.limited or job.spec.time_limit_s is None:
        return None
    return run_duration_s(job, turn.facts, turn.now) - job.spec.time_limit_s


def _too_late(turn: Turn, job: Job) -> str:
    over_s = _over_s(turn, job)
    if over_s is None or over_s < turn.settings.stop_deadline_s or is_still_finishing(turn, job):
        return ""
    run = at_work(job, turn.facts)
    if is_only_storing(run) or any(fact.outcome is not None for fact in run.ranks.values()):
        return ""  # only a commit remains, which has its own time limit
    return f"its workers did not end within {over_s:.0f} s"


def _without_slots(turn: Turn, job: Job) -> str:
    if job.status is not JobStatus.RECOVERING or job.job_id in turn.schedule.placements:
        return ""
    waited_s = turn.now.monotonic_s - sighting_of(job, turn.facts).since_s
    over_s = _over_s(turn, job)
    if min(waited_s, waited_s if over_s is None else over_s) < turn.settings.limit_wait_s:
        return ""
    waits_for = turn.schedule.waiting.get(job.job_id, "there are no slots for it")
    return f"it was recovering from a failure: {waits_for}"
