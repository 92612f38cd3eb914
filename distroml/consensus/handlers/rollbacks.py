"""Rolls a run back: drops its later checkpoints and fails the jobs that still depend on them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, new_event, with_reason, with_status
from distroml.consensus.state import MAX_CHECKPOINTS, ClusterState
from distroml.model import Checkpoint, CheckpointStatus, Event, FailureKind, Job, JobStatus
from distroml.model.jobs.health import Anomaly, Cutoff, Remedy, last_verified
from distroml.spec.health import audit_interval

MAX_ROLLBACKS: Final = 8
"""The number of recent rollbacks whose anomalies and evidence are passed to later generations."""
MAX_CUTOFFS: Final = 64


def as_far_as_verified(job: Job, anomaly: Anomaly) -> Anomaly:
    """Lower a miscalculation's trusted step to the last verified checkpoint.

    Audits sample only a few steps, so a host that one catches has probably miscalculated before.
    """
    if anomaly.kind is not FailureKind.MISCALCULATION or anomaly.remedy is not Remedy.ROLL_BACK:
        return anomaly
    firsts = (job.health.first_generations.get(suspect.node, 0) for suspect in anomaly.suspects)
    verified = last_verified(
        job.checkpoints,
        anomaly.trusted_step,
        audit_interval(job.spec),
        before_generation=min(firsts, default=0),
    )
    return replace(anomaly, trusted_step=verified.step if verified else 0)


def rolled_back(job: Job, anomaly: Anomaly) -> Job:
    """Return the job without its checkpoints and progress after the anomaly's trusted step.

    A checkpoint refers only to earlier ones, so the remaining ones are complete. The files of dropped checkpoints
    become garbage once the run passes their steps; until then, new checkpoints are written next to them.
    """
    remaining = tuple(
        checkpoint for checkpoint in job.checkpoints if checkpoint.step <= anomaly.trusted_step
    )
    # For a restored job, unlisted directories are not garbage, so record the removal explicitly.
    gone = [
        checkpoint.directory for checkpoint in job.checkpoints[len(remaining) :] if job.restored
    ]
    run = replace(
        job.health.run,
        valid_since=job.generation_number + 1,
        rollbacks=(*job.health.run.rollbacks, anomaly)[-MAX_ROLLBACKS:],
    )
    cutoff = Cutoff(before_generation=run.valid_since, after_step=anomaly.trusted_step)
    earlier = (other for other in job.health.cutoffs if other.after_step < cutoff.after_step)
    job = replace(
        job,
        checkpoints=remaining,
        removed=(*job.removed, *gone)[-MAX_CHECKPOINTS:],
        checked=replace(job.health, run=run, cutoffs=(*earlier, cutoff)[-MAX_CUTOFFS:]),
    )
    if job.spec.entrypoint and job.newest_checkpoint() is None:
        # Without a checkpoint, nothing overwrites state in the user's modules, such as a model built on import.
        job = replace(job, checked=replace(job.health, renewed_since=run.valid_since))
    # Repeated steps must count as progress, or a crash during them would count as a failure without any.
    return replace(job, highest_step=job.steps_in(job.origin()))


def withdrawn(state: ClusterState, context: Context, job: Job, incident: int) -> Change:
    """Announce the checkpoints that a rollback dropped, and update the jobs that start from them.

    ``state`` still holds the job from before the rollback. The caller must store ``job``.
    """
    gone = state.jobs[job.job_id].checkpoints[len(job.checkpoints) :]
    why = f"taken out of use by incident {incident} of job {job.job_id}"
    events: tuple[Event, ...] = tuple(
        new_event(
            context, "checkpoint_retired", job_id=job.job_id, step=checkpoint.step, reason=why
        )
        for checkpoint in gone
    )
    for other in _begun_with(state, gone):
        change = _without_initial(state, context, other, why)
        state, events = change.state, events + change.events
    return Change(state, events, job.job_id)


def _begun_with(state: ClusterState, gone: Sequence[Checkpoint]) -> list[Job]:
    digests = {checkpoint.manifest_sha256 for checkpoint in gone}
    active = state.active_jobs() if gone else ()
    return [job for job in active if job.initial and job.initial.manifest_sha256 in digests]


def _without_initial(state: ClusterState, context: Context, job: Job, why: str) -> Change:
    """Invalidate a job's ``init_from`` checkpoint, and fail the job unless it has one of its own."""
    assert job.initial is not None
    initial = replace(job.initial, status=CheckpointStatus.CORRUPT, reason=why)
    reason = f"its init_from, the checkpoint of step {initial.step}, was {why}"
    if job.newest_checkpoint() is not None:
        return with_reason(state, job, context, reason, initial=initial)
    return with_status(
        state, job, context, JobStatus.FAILED, reason, initial=initial, outgoing=None
    )
