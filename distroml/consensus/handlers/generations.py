"""Handlers that form, start, change and fail generations of ranks, and that finish runs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from distroml.consensus import restarts
from distroml.consensus.handlers.admission import charged, check_ranks
from distroml.consensus.handlers.anomalies import remark_on_anomalies, with_run_health
from distroml.consensus.handlers.chains import with_dependents_updated
from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    current_job,
    find_job,
    new_event,
    updated,
    with_reason,
    with_status,
)
from distroml.consensus.handlers.folders import folder_at_the_end, postponed
from distroml.consensus.handlers.gpu_health import with_suspects
from distroml.consensus.handlers.host_failures import (
    after_completion,
    after_failure,
)
from distroml.consensus.state import MAX_INCIDENTS, ClusterState
from distroml.model import (
    ASSIGNED,
    BLAMELESS,
    LIMITABLE,
    TERMINAL,
    Event,
    Generation,
    Incident,
    Job,
    JobStatus,
    Member,
    NodeStatus,
)
from distroml.model import commands as c
from distroml.model.commands.reuse import restored
from distroml.model.datasets.task_jobs import is_dataset_job
from distroml.model.jobs.incidents import Attempt
from distroml.model.jobs.owners import owners_problem
from distroml.model.levels import Feature

S = JobStatus
_TRAINING = (S.RUNNING, S.CHECKPOINTING)


def _form_generation(state: ClusterState, context: Context, command: c.FormGeneration) -> Change:
    generation = command.generation
    before = generation.number - 1
    if generation.planned:
        return _plan_generation(state, context, command)
    job = current_job(state, command.job_id, before, S.QUEUED, S.RECOVERING)
    generation = _whole(command, job)
    _check_members(state, job, generation.members)
    _check_owners(job, generation)
    job, generation = with_run_health(state, _with_gpus(state, job, generation), generation)
    newest = job.steps_in(job.origin())
    if generation.resume_step < newest:
        raise Refused("conflict", f"step {newest} was committed since this was decided")
    if job.started_at is None and state.level >= Feature.SECOND_ARITHMETIC:
        job = replace(job, arithmetic=_initial_arithmetic(job, state.level))
    if job.unstored:  # the new generation commits what is left of those files
        job = replace(job, unstored=())
        state = with_dependents_updated(state, job)
    incidents = job.incidents
    if job.status is S.QUEUED:
        job = replace(job, out_of_turn=command.out_of_turn)
        state = charged(state, job, len(generation.members))
        release = job.release and replace(job.release, resumed_at=context.at)
        job = replace(job, preempted=None, release=release)
    elif incidents and incidents[-1].next_generation is None:
        recovering = replace(
            incidents[-1],
            next_generation=generation.number,
            formed_at=context.at,
            # A script's resume step is unknown until it resumes.
            resume_step=generation.resume_step if job.spec.script is None else None,
        )
        incidents = (*incidents[:-1], recovering)
    return with_status(
        state,
        job,
        context,
        S.STARTING,
        generation.reason,
        generation=generation,
        incidents=incidents,
        started_at=job.started_at if job.started_at is not None else context.at,
    )


def _plan_generation(state: ClusterState, context: Context, command: c.FormGeneration) -> Change:
    """Record a planned generation. The job's status is unchanged while its ranks switch over."""
    generation = command.generation
    job = current_job(state, command.job_id, generation.number - 1, *_TRAINING)
    if job.training_generation is not None and job.training_generation.vacated:
        raise Refused("wrong-status", f"the ranks of job '{job.job_id}' are about to end")
    if job.status is S.CHECKPOINTING and job.outgoing is None:
        raise Refused("wrong-status", f"job '{job.job_id}' is saving a checkpoint")
    generation = _whole(command, job)
    _check_members(state, job, generation.members)
    _check_owners(job, generation)
    job, generation = with_run_health(state, _with_gpus(state, job, generation), generation)
    return with_reason(
        state,
        job,
        context,
        generation.reason,
        generation=generation,
        outgoing=job.training_generation,
    )


def _whole(command: c.FormGeneration, job: Job) -> Generation:
    if (generation := restored(command, job.generation)) is None:
        raise Refused("conflict", "the generation reuses ranks that the last one does not have")
    return generation


def _initial_arithmetic(job: Job, level: int) -> int:
    """Return the version of the training numerics that a new job keeps for life, given the cluster's feature ``level``.

    The version stays fixed for the whole run.
    """
    if job.spec.script is not None:
        return 2
    if level >= Feature.FOURTH_ARITHMETIC:
        return 4
    return 3 if job.spec.backend == "nccl" and level >= Feature.DETERMINISTIC_KERNELS else 2


def _check_members(state: ClusterState, job: Job, members: Sequence[Member]) -> None:
    """Raise Refused if a placement exceeds a quota, overbooks a node or uses an unavailable node.

    A rank may stay on a drained node, but no new one may be placed there. For a recovering job this
    includes a rank that a planned change was about to move.
    """
    check_ranks(state, job, len(members))
    if job.spec.resources.one_node and len({member.node for member in members}) > 1:
        raise Refused("conflict", f"job '{job.job_id}' must be on one node")
    used = state.slots_used(but_for=job.job_id)
    present = [
        generation
        for generation in (job.generation, job.outgoing)
        if generation and job.status is not S.QUEUED
    ]
    staying = {member.node for generation in present for member in generation.members}
    for member in members:
        node = state.nodes.get(member.node)
        if node is None or not node.holds(member):
            raise Refused("stale-node", f"node '{member.node}' has changed since it was chosen")
        was_there = member.node in staying or job.status is S.RECOVERING
        stays = was_there and node.status is NodeStatus.DRAINING
        if node.status is not NodeStatus.ALIVE and not stays:
            raise Refused("stale-node", f"node '{member.node}' is {node.status}")
        used[member.node] = used.get(member.node, 0) + 1
        if used[member.node] > node.slots:
            raise Refused("no-slot", f"node '{member.node}' has no free slot left")


def _with_gpus(state: ClusterState, job: Job, generation: Generation) -> Job:
    """Validate a generation's GPUs, and record the GPU model on the job at its first assignment.

    Raises Refused if a GPU would be assigned twice, or if a new rank would get an unusable GPU.
    """
    if not generation.gpus:
        return job
    _check_distinct(generation)
    used, models = state.gpus_used(), set()
    joining = set(generation.joining)
    own = set(
        job.training_generation.gpus_of_ranks
        if generation.planned and job.training_generation
        else ()
    )
    for member in generation.members:
        if not (uuid := generation.gpu_of(member)):
            continue
        gpu = state.nodes[member.node].gpu(uuid)
        is_new = job.status is S.QUEUED or member.rank in joining
        if is_new and (gpu is None or not gpu.is_usable):
            raise Refused("stale-node", f"GPU {uuid} of node '{member.node}' is out of use")
        if used.get((member.node, uuid), job.job_id) != job.job_id or (is_new and uuid in own):
            raise Refused("no-slot", f"GPU {uuid} of node '{member.node}' is not free")
        models |= {gpu.device.model} if gpu else set()
    is_first = not job.gpu_model and not (job.generation and job.generation.gpus)
    return replace(job, gpu_model=models.pop()) if is_first and len(models) == 1 else job


def _check_distinct(generation: Generation) -> None:
    if len(generation.gpus) != len(generation.places):
        raise Refused("conflict", "each rank and spare needs an entry for its GPU")
    pairs = zip(generation.places, generation.gpus, strict=True)
    assigned = [(place.node, uuid) for place, uuid in pairs if uuid]
    if len(set(assigned)) < len(assigned):
        raise Refused("conflict", "a GPU is given twice")


def _check_owners(job: Job, generation: Generation) -> None:
    """Raise Refused if the assignment of logical shards to ranks is invalid.

    Ranks would otherwise skip samples, or wait for a shard that no rank computes.
    """
    count = job.spec.resources.workers
    if problem := owners_problem(generation.owners, count, len(generation.members)):
        raise Refused("conflict", problem)
    if not all(0 <= shard < count for shard, _ in generation.homes):
        raise Refused("conflict", f"job '{job.job_id}' has only {count} logical shards")


def _place_spares(state: ClusterState, context: Context, command: c.PlaceSpares) -> Change:
    job = current_job(state, command.job_id, command.generation, *ASSIGNED)
    assert job.generation is not None  # its number was just compared with one that is >= 1
    for spare in command.spares:
        node = state.nodes.get(spare.node)
        if node is None or not node.holds(spare) or node.status is not NodeStatus.ALIVE:
            raise Refused("stale-node", f"node '{spare.node}' has changed since it was chosen")
    generation = replace(job.generation, spares=command.spares)
    if generation.gpus or command.gpus:
        of_ranks = generation.gpus_of_ranks or ("",) * len(generation.members)
        of_spares = command.gpus or ("",) * len(command.spares)
        generation = replace(generation, gpus=of_ranks + of_spares)
        _check_distinct(generation)
    return Change(updated(state, job, context, generation=generation), job_id=job.job_id)


def _vacate_generation(
    state: ClusterState, context: Context, command: c.VacateGeneration
) -> Change:
    job = current_job(state, command.job_id, command.generation, *_TRAINING)
    assert job.generation is not None  # its number was just compared with one that is >= 1
    if job.outgoing is not None:
        raise Refused("wrong-status", f"job '{job.job_id}' is about to change its ranks")
    generation = replace(job.generation, vacated=True, leaving=command.leaving)
    return with_reason(state, job, context, command.reason, generation=generation)


def _ask_for_room(state: ClusterState, context: Context, command: c.AskForRoom) -> Change:
    job = current_job(state, command.job_id, command.generation, *_TRAINING)
    assert job.generation is not None  # its number was just compared with one that is >= 1
    if job.spec.script is None:
        raise Refused("wrong-status", f"job '{job.job_id}' runs no script")
    generation = replace(job.generation, room_asked_at=None if command.is_withdrawn else context.at)
    return with_reason(state, job, context, command.reason, generation=generation)


def _mark_running(state: ClusterState, context: Context, command: c.MarkRunning) -> Change:
    statuses = (S.STARTING, S.STOPPING, *_TRAINING)
    job = current_job(state, command.job_id, command.generation, *statuses)
    assert job.generation is not None  # its number was just compared with one that is >= 1
    if job.generation.running_at is not None:
        raise Refused("wrong-status", f"generation {command.generation} trains already")
    incidents, is_restart = job.incidents, restarts.is_restart(job, state.level)
    if incidents and incidents[-1].next_generation == command.generation:
        recovered = replace(
            incidents[-1],
            recovered_at=context.at,
            left_at=command.left_at,
            met_at=command.met_at,
            restored_at=command.restored_at,
            source=command.source,
        )
        if command.resume_step is not None:
            recovered = replace(recovered, resume_step=command.resume_step)
        if is_restart:
            source = restarts.source(recovered.resume_step, command.source)
            recovered = replace(recovered, source=source)
        incidents = (*incidents[:-1], recovered)
    vacated = job.generation.vacated or job.should_release_slots
    is_script = job.spec.script is not None and not is_dataset_job(job.spec)
    awaits_step = is_script and state.level >= Feature.FIRST_STEPS and job.outgoing is None
    changes: dict[str, Any] = {
        "generation": replace(
            job.generation, running_at=context.at, vacated=vacated, awaits_step=awaits_step
        ),
        "outgoing": None,
        "incidents": incidents,
        "total_steps": command.total_steps,
    }
    if job.status in (S.STOPPING, S.RUNNING):
        return Change(updated(state, job, context, **changes), job_id=job.job_id)
    workers = len(job.generation.members)
    reason = f"generation {command.generation}: {workers} worker{'s'[: workers != 1]} training"
    if is_restart:
        reason = restarts.pending(reason)
    return with_status(state, job, context, S.RUNNING, reason, **changes)


def _mark_first_step(state: ClusterState, context: Context, command: c.MarkFirstStep) -> Change:
    job = current_job(state, command.job_id, command.generation, *ASSIGNED)
    assert job.generation is not None  # its number was just compared with one that is >= 1
    if not job.generation.awaits_step:
        raise Refused("wrong-status", f"generation {command.generation} awaits no first step")
    generation = replace(job.generation, awaits_step=False, stepped_at=command.stepped_at)
    return Change(updated(state, job, context, generation=generation), job_id=job.job_id)


def _mark_stepped(state: ClusterState, context: Context, command: c.MarkStepped) -> Change:
    job = current_job(state, command.job_id, command.generation, *ASSIGNED)
    if restarts.is_restart(job, state.level):
        return _record_outcome(state, context, job, command)
    last = job.incidents[-1] if job.incidents else None
    if last is None or last.next_generation != command.generation:
        raise Refused("wrong-status", f"generation {command.generation} ends no incident")
    stepped = replace(last, first_step_at=command.stepped_at)
    if command.resume_step is not None:
        stepped = replace(stepped, resume_step=command.resume_step)
    incidents = (*job.incidents[:-1], stepped)
    event = _recovered(context, job, stepped)
    return Change(updated(state, job, context, incidents=incidents), (event,), job.job_id)


def _record_outcome(
    state: ClusterState, context: Context, job: Job, command: c.MarkStepped
) -> Change:
    """Record the step from which a restarted script resumed.

    A restart after a pause has no incident. A ``stepped_at`` of 0 means that no step was reported.
    """
    generation, incidents, step = job.generation, job.incidents, command.resume_step
    assert generation is not None  # its number was just compared with one that is >= 1
    events: tuple[Event, ...] = ()
    if incidents and (last := incidents[-1]).next_generation == command.generation:
        step = last.resume_step if step is None else step
        last = replace(last, resume_step=step, source=restarts.revised_source(last.source, step))
        if command.stepped_at and last.first_step_at is None:
            last = replace(last, first_step_at=command.stepped_at)
            events = (_recovered(context, job, last),)
        incidents = (*incidents[:-1], last)
    if not restarts.is_news(generation, step):
        return Change(updated(state, job, context, incidents=incidents), events, job.job_id)
    generation = replace(generation, reason=restarts.with_outcome(generation.reason, step))
    reason = restarts.with_outcome(job.reason, step)
    change = with_reason(state, job, context, reason, generation=generation, incidents=incidents)
    return Change(change.state, (*change.events, *events), job.job_id)


def _recovered(context: Context, job: Job, incident: Incident) -> Event:
    return new_event(
        context,
        "recovered",
        job_id=job.job_id,
        incident=incident.number,
        phases_ms=incident.phases_ms,
    )


def _fail_generation(state: ClusterState, context: Context, command: c.FailGeneration) -> Change:
    job = current_job(
        state, command.job_id, command.generation, S.STARTING, S.RUNNING, S.CHECKPOINTING
    )
    counted = command.cause.kind not in BLAMELESS
    attempt = command.attempt if state.level >= Feature.IN_PLACE_ATTEMPTS else None
    is_trial = bool(command.cause.exchanged) and state.level >= Feature.SPARES_IN_TURN
    is_strike = counted and not (is_trial or job.is_exempt_from_strikes(attempt))
    has_saved = command.has_saved and state.level >= Feature.SAVES_AS_PROGRESS
    progressed = has_saved or job.made_progress(command.highest_step, command.observed_at)
    strikes = 0 if progressed else job.strikes
    change = with_status(
        state,
        job,
        context,
        S.RECOVERING,
        command.reason,
        outgoing=None,
        restarts=job.restarts + counted,
        strikes=strikes + is_strike,
        first_strike=(job.first_strike if strikes else "") or (command.reason if is_strike else ""),
        highest_step=max(job.highest_step, command.highest_step),
        backoff_s=command.backoff_s,
        incidents=_with_incident(_with_appended(state, job, command), context, command, attempt),
        ruled_out=command.ruled_out if state.level >= Feature.HOST_FAILURES else (),
    )
    change = with_suspects(change, context, job.job_id, command.cause.gpus)
    return after_failure(change, context, job.job_id)


def _finish_run(state: ClusterState, context: Context, command: c.FinishRun) -> Change:
    job = current_job(
        state, command.job_id, command.generation, *(ASSIGNED | {S.QUEUED, S.RECOVERING})
    )
    if command.status not in TERMINAL:
        raise Refused("wrong-status", f"{command.status} does not end a run")
    if waiting := postponed(state, context, job, command):
        return waiting
    result = command.result
    # From level 3 on, the leader measures the duration, so that clock skew cannot affect it.
    if (
        result is not None
        and job.started_at is not None
        and state.level < Feature.DURATION_BY_LEADER
    ):
        result = replace(result, duration_s=round(context.at - job.started_at, 3))
    reason = command.reason
    # After an error or a stop, an unknown restart outcome is not worth mentioning.
    if (
        job.generation is not None
        and restarts.is_restart(job, state.level)
        and (command.status is S.COMPLETED or restarts.is_recorded(job.generation))
    ):
        reason = restarts.at_the_end(reason, job.generation)
    change = with_status(
        state,
        job,
        context,
        command.status,
        reason + remark_on_anomalies(job),
        outgoing=None,
        stopped=state.level >= Feature.STOPPED_JOBS and command.status is S.CANCELLED,
        result=result,
        folder=folder_at_the_end(job, command.status),
        incidents=_with_incident(_with_appended(state, job, command), context, command),
    )
    if command.status is S.COMPLETED:
        return after_completion(change, context, job)
    if command.cause is None:
        return change
    change = with_suspects(change, context, job.job_id, command.cause.gpus)
    return after_failure(change, context, job.job_id)


def _limit_run(state: ClusterState, context: Context, command: c.LimitRun) -> Change:
    job = find_job(state, command.job_id)
    if job.limited:
        return Change(state, job_id=job.job_id)
    if job.status not in LIMITABLE:
        raise Refused("wrong-status", f"job '{job.job_id}' is {job.status}")
    return with_reason(state, job, context, command.reason, limited=True)


def _with_appended(state: ClusterState, job: Job, command: c.Failure) -> Job:
    """Record what a generation has appended to in the incident that has led to it."""
    if not command.appended or state.level < Feature.CAUSE_CODES:
        return job
    incidents = (
        replace(incident, appended=command.appended)
        if incident.next_generation == job.generation_number
        else incident
        for incident in job.incidents
    )
    return replace(job, incidents=tuple(incidents))


def _with_incident(
    job: Job,
    context: Context,
    failure: c.FailGeneration | c.FinishRun,
    attempt: Attempt | None = None,
) -> tuple[Incident, ...]:
    if failure.cause is None:
        return job.incidents
    incident = Incident(
        number=job.incident_count + 1,
        generation=job.generation_number,
        reason=failure.reason,
        cause=failure.cause,
        collateral=failure.collateral,
        culprits=failure.culprits,
        observed_at=failure.observed_at,
        decided_at=context.at,
        highest_step=failure.highest_step,
        attempt=attempt,
    )
    return (*job.incidents, incident)[-MAX_INCIDENTS:]


HANDLERS: Final[Handlers] = {
    c.FormGeneration: _form_generation,
    c.PlaceSpares: _place_spares,
    c.VacateGeneration: _vacate_generation,
    c.AskForRoom: _ask_for_room,
    c.MarkRunning: _mark_running,
    c.MarkStepped: _mark_stepped,
    c.MarkFirstStep: _mark_first_step,
    c.FailGeneration: _fail_generation,
    c.FinishRun: _finish_run,
    c.LimitRun: _limit_run,
}
