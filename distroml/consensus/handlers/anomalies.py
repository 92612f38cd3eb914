"""Records an anomaly as an incident and applies its remedy: continue, restart, roll back or fail.

Both happen in one log entry, so no checkpoint is committed and no generation is formed in between.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.common import step_ranges
from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    find_job,
    new_event,
    updated,
    with_status,
)
from distroml.consensus.handlers.marks import marked
from distroml.consensus.handlers.rollbacks import as_far_as_verified, rolled_back, withdrawn
from distroml.consensus.state import MAX_INCIDENTS, ClusterState
from distroml.model import ASSIGNED, Cause, Generation, Incident, Job, JobStatus
from distroml.model.commands.health import RecordAnomaly
from distroml.model.jobs.health import (
    MAX_RECORDED_KEYS,
    Anomaly,
    Remedy,
    Suspect,
)
from distroml.model.jobs.incidents import SLOWNESS, FailureKind, Handling, SuspectedGpu
from distroml.model.levels import Feature
from distroml.model.nodes.node import faulty_hosts, find_gpu
from distroml.spec.health import audit_interval

S = JobStatus
MAX_SETBACKS: Final = 8
"""The number of generations that anomalies may end without progress. Isolating a fault takes a few."""
MAX_SKIPPED_RANGES: Final = 1024
MAX_SLOWNESS: Final = 16
"""The maximum number of slow-rank anomalies passed on to later generations."""


def _record(state: ClusterState, context: Context, command: RecordAnomaly) -> Change:
    job, anomaly = find_job(state, command.job_id), command.anomaly
    _check(job, anomaly)
    if job.health.has_recorded(anomaly):
        return Change(state, job_id=job.job_id)
    anomaly = as_far_as_verified(job, _with_verified_suspects(job, anomaly))
    incident = _incident(state, context, job, replace(command, anomaly=anomaly))
    if any(_is_same_cause(anomaly, earlier) for earlier in job.health.run.slowness):
        return _still_slow(state, context, job, anomaly)
    job, change = _noted(job, anomaly), Change(state)
    if anomaly.remedy is Remedy.ROLL_BACK:
        job = rolled_back(job, anomaly)
        change = withdrawn(state, context, job, incident.number)
    change, job, remarks = marked(
        change, context, job, anomaly, can_spare_gpus=command.can_spare_gpus
    )
    rollback_note = _describe_rollback(job) if anomaly.remedy is Remedy.ROLL_BACK else ""
    clauses = filter(None, (incident.reason, *remarks, command.why_they_stay, rollback_note))
    incident = replace(incident, reason="; ".join(clauses))
    event = new_event(
        context,
        "anomaly",
        job_id=job.job_id,
        incident=incident.number,
        kind=anomaly.kind.value,
        step=anomaly.step,
        remedy=anomaly.remedy.value,
        reason=incident.reason,
    )
    remedied = _remedied(change.state, context, job, anomaly, incident)
    return replace(remedied, events=(event, *change.events, *remedied.events))


def _is_same_cause(anomaly: Anomaly, slowness: Anomaly) -> bool:
    is_same_type = (anomaly.kind, anomaly.remedy) == (slowness.kind, slowness.remedy)
    return is_same_type and anomaly.evidence == slowness.evidence != b""


def _still_slow(state: ClusterState, context: Context, job: Job, anomaly: Anomaly) -> Change:
    """Record a repeated slowness report without opening another incident.

    Every generation repeats the request for a move that has not happened yet.
    """
    health = replace(_noted(job, anomaly).health, counts=job.health.counts)
    change = Change(updated(state, job, context, checked=health), job_id=job.job_id)
    return marked(change, context, job, anomaly, can_spare_gpus=False).change


def _check(job: Job, anomaly: Anomaly) -> None:
    if job.terminal:
        raise Refused("wrong-status", f"job '{job.job_id}' is {job.status}")
    if not 0 < anomaly.generation <= job.generation_number:
        raise Refused(
            "stale-generation", f"job '{job.job_id}' has had no generation {anomaly.generation}"
        )
    if not anomaly.has_valid_kind:
        raise Refused("conflict", f"{anomaly.kind} is no kind of anomaly")


def _generation_of(job: Job, anomaly: Anomaly) -> Generation | None:
    """Return the generation that reported an anomaly, or None if the job no longer records it."""
    both = (job.generation, job.outgoing)
    return next(
        (
            generation
            for generation in both
            if generation and generation.number == anomaly.generation
        ),
        None,
    )


def _with_verified_suspects(job: Job, anomaly: Anomaly) -> Anomaly:
    """Replace the reported nodes and GPUs of an anomaly's suspects with those assigned to their ranks.

    A job's code can report any names. If the generation is no longer recorded, the reported nodes are accepted, because
    marking a host as suspect does not exclude other projects from it. The reported GPUs are dropped, because a GPU's
    state affects all projects.
    """
    generation = _generation_of(job, anomaly)
    if generation is None:
        return replace(
            anomaly, suspects=tuple(replace(suspect, gpu="") for suspect in anomaly.suspects)
        )
    nodes = {member.rank: member.node for member in generation.members}
    suspects = tuple(
        Suspect(rank=rank, node=nodes[rank], gpu=generation.gpu_of_rank(rank))
        for rank in dict.fromkeys(suspect.rank for suspect in anomaly.suspects)
        if rank in nodes
    )
    return replace(anomaly, suspects=suspects)


def _incident(state: ClusterState, context: Context, job: Job, command: RecordAnomaly) -> Incident:
    anomaly = command.anomaly
    first = anomaly.suspects[0] if anomaly.suspects else None
    gpus = tuple(
        SuspectedGpu(node=suspect.node, uuid=suspect.gpu, index=gpu.device.index)
        for suspect in anomaly.suspects
        if (gpu := find_gpu(state.nodes, suspect.node, suspect.gpu))
    )
    return Incident(
        number=job.incident_count + 1,
        generation=anomaly.generation,
        reason=f"generation {anomaly.generation}: {anomaly.reason}",
        cause=Cause(
            kind=anomaly.kind,
            rank=first.rank if first else None,
            node=first.node if first else None,
            error=anomaly.reason,
            step=anomaly.step,
            gpus=gpus,
            clues=command.clues if state.level >= Feature.CLUES else None,
        ),
        collateral=(),
        culprits=command.culprits,
        observed_at=context.at,
        decided_at=context.at,
        highest_step=command.highest_step,
        anomaly=Handling(remedy=anomaly.remedy, ends_generation=False),
    )


def _noted(job: Job, anomaly: Anomaly) -> Job:
    """Return ``job`` with an anomaly added to its health record."""
    health = job.health
    health = replace(
        health,
        run=replace(health.run, skips=step_ranges.merged(health.run.skips, anomaly.skips)),
        counts=health.counts | {anomaly.kind: health.counts.get(anomaly.kind, 0) + 1},
        recorded=tuple(sorted((*health.recorded, anomaly.key))[-MAX_RECORDED_KEYS:]),
    )
    if anomaly.failed_check:
        failed = tuple(sorted({*health.run.failed_checks, anomaly.failed_check}))
        health = replace(health, run=replace(health.run, failed_checks=failed))
    if anomaly.kind in SLOWNESS and not anomaly.remedy.ends_generation:
        others = (
            earlier for earlier in health.run.slowness if not _is_same_cause(anomaly, earlier)
        )
        slowness = (*others, replace(anomaly, reason=""))[-MAX_SLOWNESS:]
        health = replace(health, run=replace(health.run, slowness=slowness))
    if anomaly.remedy is Remedy.MOVE and anomaly.generation == job.generation_number:
        moving = {*health.moving, *(suspect.rank for suspect in anomaly.suspects)}
        health = replace(health, moving=tuple(sorted(moving)))
    return replace(job, checked=health)


def _remedied(
    state: ClusterState, context: Context, job: Job, anomaly: Anomaly, incident: Incident
) -> Change:
    """Store an anomaly's incident and move the job to the status that the remedy requires."""
    rolls_back = anomaly.remedy is Remedy.ROLL_BACK
    restarts = anomaly.remedy is Remedy.RESTART and _generation_of(job, anomaly) is not None
    if rolls_back or restarts:
        resume_step = job.highest_step if rolls_back else incident.highest_step
        setbacks = job.health.setbacks.after(anomaly.step, resume_step)
        job = replace(job, checked=replace(job.health, setbacks=setbacks))
    if fatal := _fatal_reason(job, anomaly, incident):
        return _ended(state, context, job, incident, S.FAILED, fatal)
    if not (rolls_back or restarts) or job.status not in ASSIGNED:
        incidents = (*job.health.incidents, incident)
        health = replace(job.health, incidents=incidents[-MAX_INCIDENTS:])
        return Change(updated(state, job, context, checked=health), job_id=job.job_id)
    if job.status is S.STOPPING:
        reason = f"stopped on request; no final checkpoint because of {incident.reason}"
        return _ended(state, context, replace(job, stopped=True), incident, S.CANCELLED, reason)
    if restarts:
        if job.made_progress(incident.highest_step, context.at):
            job = replace(job, strikes=0, first_strike="")
        job = replace(job, highest_step=max(job.highest_step, incident.highest_step))
    return _ended(
        state, context, replace(job, backoff_s=0.0), incident, S.RECOVERING, incident.reason
    )


def _describe_rollback(job: Job) -> str:
    newest = job.newest_checkpoint()
    where = f"the checkpoint of step {newest.step}" if newest else "its beginning"
    return f"the run goes back to {where}"


def _fatal_reason(job: Job, anomaly: Anomaly, incident: Incident) -> str:
    """Return the reason why an anomaly fails the job, or "" if it does not."""
    finding, health = f"generation {anomaly.generation}: {anomaly.reason}", job.health
    if anomaly.remedy is Remedy.STOP:
        return incident.reason + _advice_on_spike(job, anomaly)
    if health.setbacks.count > MAX_SETBACKS:
        stuck = f"without getting past step {health.setbacks.furthest_step}"
        return f"gave up after {MAX_SETBACKS} rollbacks {stuck}: {finding}"
    if len(health.run.skips) > MAX_SKIPPED_RANGES:
        return f"gave up after leaving out batches in {MAX_SKIPPED_RANGES} places: {finding}"
    return ""


def _advice_on_spike(job: Job, anomaly: Anomaly) -> str:
    if anomaly.kind is not FailureKind.SPIKE:
        return ""
    good = job.newest_finite_checkpoint()
    saved = f"its last good checkpoint is of step {good.step}" if good else "it has no checkpoint"
    return (
        f"; {saved}; 'distroml replay {job.job_id} --step {anomaly.step}' computes the step again"
    )


def _ended(
    state: ClusterState,
    context: Context,
    job: Job,
    incident: Incident,
    status: JobStatus,
    reason: str,
) -> Change:
    """End the current generation, which may be later than the one that detected the anomaly."""
    members = job.generation.members if job.generation and job.status in ASSIGNED else ()
    incident = replace(
        incident,
        anomaly=incident.anomaly and replace(incident.anomaly, ends_generation=True),
        generation=job.generation_number,
        collateral=tuple(member.rank for member in members if member.rank != incident.cause.rank),
    )
    incidents = (*job.incidents, incident)[-MAX_INCIDENTS:]
    return with_status(state, job, context, status, reason, outgoing=None, incidents=incidents)


def with_run_health(
    state: ClusterState, job: Job, generation: Generation
) -> tuple[Job, Generation]:
    """Carry the consequences of earlier anomalies into a new generation; return job and generation."""
    if state.level < Feature.HEALTH_CHECKS:
        return job, generation
    is_exposed = job.spec.script is None and faulty_hosts(state.nodes, job, generation)
    run = replace(job.health.run, audits_all=bool(is_exposed))
    firsts = job.health.first_generations
    if firsts or (job.generation is None and audit_interval(job.spec) > 1):
        firsts = {member.node: generation.number for member in generation.members} | firsts
        # Pools keep adding node names. Dropping the table only makes a rollback go further back.
        firsts = firsts if len(firsts) <= 2 * state.max_nodes else {}
    if job.checked or firsts:
        job = replace(job, checked=replace(job.health, moving=(), first_generations=firsts))
    return job, replace(generation, health=run)


def remark_on_anomalies(job: Job) -> str:
    """Return the anomaly summary to append to a finished run's reason: "; ..." or ""."""
    counts = job.health.counts
    if not counts:
        return ""
    kinds = ", ".join(f"{count} {kind}" for kind, count in sorted(counts.items()))
    steps = step_ranges.count(job.health.run.skips)
    skipped = f", and left out the batches of {steps} step{'s'[: steps != 1]}" if steps else ""
    return f"; it had anomalies ({kinds}){skipped}"


HANDLERS: Final[Handlers] = {RecordAnomaly: _record}
