"""Handlers that pause, preempt and resume runs. None of these creates an incident.

The request is stored on the job and not on a generation, so it survives failures until the slots are released.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.chains import waiting_for
from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    current_job,
    find_job,
    with_reason,
    with_status,
)
from distroml.consensus.state import ClusterState
from distroml.model import LIMITABLE, Job, JobStatus, Preemption, Release
from distroml.model.commands.pausing import (
    ClaimSlots,
    PauseJob,
    PreemptRun,
    ReleaseSlots,
    ResumeJob,
)

S = JobStatus
_PAUSED: Final = "paused on request"
_RESUMED: Final = "resumed on request"


def _pause_job(state: ClusterState, context: Context, command: PauseJob) -> Change:
    job = _find_active_job(state, command.job_id, "paused")
    if job.pause_requested:
        return Change(state, job_id=job.job_id)
    if job.status is S.QUEUED:
        reason = f"{_PAUSED} while it waited for its turn"
        return with_status(state, job, context, S.PAUSED, reason, pause_requested=True)
    return with_reason(
        state, _vacated(job), context, "it pauses once its state is saved", pause_requested=True
    )


def _resume_job(state: ClusterState, context: Context, command: ResumeJob) -> Change:
    job = _find_active_job(state, command.job_id, "resumed")
    if not job.pause_requested:
        return Change(state, job_id=job.job_id)
    if job.status is S.PAUSED:
        other = state.jobs.get(job.spec.after or "") if job.awaits else None
        reason = _RESUMED if other is None else f"{_RESUMED}; {waiting_for(other)}"
        return with_status(state, job, context, S.QUEUED, reason, pause_requested=False)
    # A request to exit cannot be withdrawn from the ranks, so the run passes through the queue.
    ends = job.status is not S.RECOVERING and job.generation is not None and job.generation.vacated
    preempted = job.preempted or (
        Preemption(reason="paused and resumed on request") if ends else None
    )
    return with_reason(state, job, context, _RESUMED, pause_requested=False, preempted=preempted)


def _find_active_job(state: ClusterState, job_id: str, wanted: str) -> Job:
    """Return a job that is neither finished nor about to finish, or raise Refused.

    ``wanted`` names the action in the error message, such as "paused".
    """
    job = find_job(state, job_id)
    if job.terminal or job.should_stop:
        stands = job.outcome or "about to end"
        raise Refused("conflict", f"Job '{job_id}' is {stands}; it cannot be {wanted}.")
    return job


def _preempt_run(state: ClusterState, context: Context, command: PreemptRun) -> Change:
    job = current_job(state, command.job_id, command.generation, *LIMITABLE)
    if job.should_stop or job.should_release_slots:
        return Change(state, job_id=job.job_id)
    return with_reason(
        state, _vacated(job), context, command.preemption.reason, preempted=command.preemption
    )


def _vacated(job: Job) -> Job:
    """Return the job with its ranks asked to save and exit.

    If the ranks are not training yet, ``MarkRunning`` sets the flag later.
    """
    if job.generation is None or job.generation.running_at is None:
        return job
    return replace(job, generation=replace(job.generation, vacated=True))


def _release_slots(state: ClusterState, context: Context, command: ReleaseSlots) -> Change:
    job = current_job(state, command.job_id, command.generation, *LIMITABLE)
    if not job.should_release_slots:
        raise Refused("wrong-status", f"job '{job.job_id}' is no longer asked to free its slots")
    status, why = S.PAUSED, _PAUSED
    if job.preempted is not None and not job.pause_requested:
        status, why = S.QUEUED, job.preempted.reason
    if job.status is not S.RECOVERING and job.made_progress(command.step, context.at):
        job = replace(job, strikes=0, first_strike="", backoff_s=0.0)
    release = Release(
        generation=command.generation, index=context.index, step=command.step, ran_s=command.ran_s
    )
    return with_status(
        state, job, context, status, f"{why}; {command.kept}", outgoing=None, release=release
    )


def _claim_slots(state: ClusterState, context: Context, command: ClaimSlots) -> Change:
    job = find_job(state, command.job_id)
    if job.status is not S.QUEUED:
        raise Refused("wrong-status", f"job '{job.job_id}' is {job.status}")
    others = {name: job_id for name, job_id in state.claims.items() if name != job.project}
    return Change(replace(state, claims=others | {job.project: job.job_id}), job_id=job.job_id)


HANDLERS: Final[Handlers] = {
    ClaimSlots: _claim_slots,
    PauseJob: _pause_job,
    ResumeJob: _resume_job,
    PreemptRun: _preempt_run,
    ReleaseSlots: _release_slots,
}
