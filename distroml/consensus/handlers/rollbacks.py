"""Takes a run back: its later checkpoints go, and so do the jobs that were to begin with one of them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, moved, new_event, told
from distroml.consensus.state import MAX_CHECKPOINTS, ClusterState
from distroml.model import Checkpoint, CheckpointStatus, Event, FailureKind, Job, JobStatus
from distroml.model.jobs.health import Anomaly, Cutoff, Remedy, last_verified
from distroml.spec.health import audit_interval

MAX_ROLLBACKS: Final = 8
"""Whose anomalies later generations get, each with its evidence."""
MAX_CUTOFFS: Final = 64


def as_far_as_verified(job: Job, anomaly: Anomaly) -> Anomaly:
    """An audit sees few steps, so the host that it has caught has probably erred before. Less is trusted then."""
    if anomaly.kind is not FailureKind.MISCALCULATION or anomaly.remedy is not Remedy.ROLL_BACK:
        return anomaly
    firsts = (job.health.first_generations.get(one.node, 0) for one in anomaly.suspects)
    verified = last_verified(
        job.checkpoints,
        anomaly.trusted_step,
        audit_interval(job.spec),
        before_generation=min(firsts, default=0),
    )
    return replace(anomaly, trusted_step=verified.step if verified else 0)


def rolled_back(job: Job, anomaly: Anomaly) -> Job:
    """The job without anything from after the trusted step.

    A checkpoint only refers to earlier ones, so those that stay are whole. The files of the others are garbage once the run
    has passed them; until then it writes its new ones beside them.
    """
    kept = tuple(one for one in job.checkpoints if one.step <= anomaly.trusted_step)
    # Of a restored job, nothing is garbage just because it is not listed.
    gone = [one.directory for one in job.checkpoints[len(kept) :] if job.restored]
    run = replace(
        job.health.run,
        valid_since=job.generation_number + 1,
        rollbacks=(*job.health.run.rollbacks, anomaly)[-MAX_ROLLBACKS:],
    )
    cutoff = Cutoff(before_generation=run.valid_since, after_step=anomaly.trusted_step)
    earlier = (one for one in job.health.cutoffs if one.after_step < cutoff.after_step)
    job = replace(
        job,
        checkpoints=kept,
        removed=(*job.removed, *gone)[-MAX_CHECKPOINTS:],
        checked=replace(job.health, run=run, cutoffs=(*earlier, cutoff)[-MAX_CUTOFFS:]),
    )
    if job.spec.entrypoint and job.newest_checkpoint() is None:
        # No checkpoint overwrites what the user's modules have kept, such as a model that was built on import.
        job = replace(job, checked=replace(job.health, renewed_since=run.valid_since))
    # Steps that are done again are progress, or a crash among them would count as one without.
    return replace(job, highest_step=job.steps_in(job.origin()))


def withdrawn(state: ClusterState, context: Context, job: Job, incident: int) -> Change:
    """What follows for others from the checkpoints that ``job`` has lost since ``state``. The caller stores the job."""
    gone = state.jobs[job.job_id].checkpoints[len(job.checkpoints) :]
    why = f"taken out of use by incident {incident} of job {job.job_id}"
    events: tuple[Event, ...] = tuple(
        new_event(context, "checkpoint_retired", job_id=job.job_id, step=one.step, reason=why)
        for one in gone
    )
    for other in _begun_with(state, gone):
        change = _without_initial(state, context, other, why)
        state, events = change.state, events + change.events
    return Change(state, events, job.job_id)


def _begun_with(state: ClusterState, gone: Sequence[Checkpoint]) -> list[Job]:
    digests = {one.manifest_sha256 for one in gone}
    active = state.active_jobs() if gone else ()
    return [one for one in active if one.initial and one.initial.manifest_sha256 in digests]


def _without_initial(state: ClusterState, context: Context, job: Job, why: str) -> Change:
    """One that has saved a state of its own goes on, and says what it came from."""
    assert job.initial is not None
    initial = replace(job.initial, status=CheckpointStatus.CORRUPT, reason=why)
    reason = f"its init_from, the checkpoint of step {initial.step}, was {why}"
    if job.newest_checkpoint() is not None:
        return told(state, job, context, reason, initial=initial)
    return moved(state, job, context, JobStatus.FAILED, reason, initial=initial, outgoing=None)
