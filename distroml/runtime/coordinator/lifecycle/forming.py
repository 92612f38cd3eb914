"""Forms a job's next generation: starts waiting jobs, and makes planned changes to running ones.

Pure; used by ``reconciler``. ``scheduler`` finds the slots, ``resizing`` the changes; here they
become commands. A generation starts from the most advanced state: that of the survivors, or the
newest checkpoint, for whose commit a recovery waits a moment.
"""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from distroml.common.text.shortening import shortened
from distroml.consensus.accounting.usage import takes_gpus, usage_of
from distroml.model import Generation, Job, JobStatus, Member
from distroml.model.commands import FormGeneration, PlaceSpares
from distroml.model.datasets.task_jobs import is_dataset_job
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.jobs.evidence.sentences import code_of
from distroml.model.layout.placement import has_pieces, layout_of
from distroml.model.levels import Feature
from distroml.model.nodes.gpus import GpuState
from distroml.model.nodes.locations import Location, by_rank
from distroml.model.reports import WorkerFact, WorkerPhase
from distroml.runtime.coordinator.checkpoints.progress import progress, write_decisions
from distroml.runtime.coordinator.decisions import (
    Decision,
    RunView,
    Turn,
    WriteManifest,
    at_work,
    running,
)
from distroml.runtime.coordinator.gpu_allocation.occupancy import breaks_nccl
from distroml.runtime.coordinator.gpu_allocation.pools import GpuNeed, names_of, need_of
from distroml.runtime.coordinator.health.hosts import (
    audits_are_outdated,
    marked_hosts,
    remark_on_hosts,
)
from distroml.runtime.coordinator.lifecycle.completion import finish
from distroml.runtime.coordinator.lifecycle.failure_cause import MAX_REASON_BYTES
from distroml.runtime.coordinator.lifecycle.planned import spares
from distroml.runtime.coordinator.lifecycle.planned.resizing import is_settled, unusable_gpus
from distroml.runtime.coordinator.lifecycle.restarts.exchanges import left_by
from distroml.runtime.coordinator.lifecycle.retries import avoided_by, should_leave
from distroml.runtime.coordinator.lifecycle.scripts import holds_state
from distroml.runtime.coordinator.monitoring.facts import (
    Facts,
    Now,
    ReconcilerSettings,
    sighting_of,
    workers_of,
)
from distroml.runtime.coordinator.monitoring.gpu_errors import awaited_host_probe, awaited_probe
from distroml.runtime.coordinator.scheduling.backfill import ending_s, may_backfill, time_left_s
from distroml.runtime.coordinator.scheduling.eligibility import barred_for
from distroml.runtime.coordinator.scheduling.node_survey import Survey
from distroml.runtime.coordinator.scheduling.occupancy import can_rejoin
from distroml.runtime.coordinator.scheduling.owners import Ownership, ownership
from distroml.runtime.coordinator.scheduling.placement import (
    MAX_NAMED_NODES,
    Placement,
    Request,
    describe,
    renumber_by_node,
)
from distroml.runtime.coordinator.scheduling.topology.holders import (
    affinity_of,
    copies_of,
    hold_all_pieces,
)
from distroml.runtime.coordinator.scheduling.topology.reasons import whereabouts
from distroml.runtime.coordinator.scheduling.topology.wishes import topology_request_of

OUT_OF_TURN = "out of turn, since its time limit ends it before the jobs ahead can start"
_AT_WORK = (WorkerPhase.TRAINING, WorkerPhase.FINISHING)

# --- waiting for slots -----------------------------------------------------------------------------------------


def request_of(
    job: Job, facts: Facts, now: Now, settings: ReconcilerSettings, seen: Survey, *, nominated: bool
) -> Request:
    """Build the scheduler request for a queued or recovering job."""
    recovering = job.status is JobStatus.RECOVERING
    resources = job.spec.resources
    processes = _survivors_and_spares(job, facts, seen) if recovering else ()
    waited_s = now.monotonic_s - sighting_of(job, facts).since_s if job.ruled_out else 0.0
    barred = barred_for(job, seen, patient=waited_s < settings.other_host_wait_s)
    failed_on = avoided_by(job) if job.incidents else ()
    marked = marked_hosts(job, seen, now.wall_s)
    retries_elsewhere = recovering and should_leave(job)
    avoided = tuple(dict.fromkeys(failed_on + marked if retries_elsewhere else marked + failed_on))
    leaves = retries_elsewhere or (recovering and bool(marked))
    request = Request(
        job_id=job.job_id,
        workers=resources.workers,
        fewest=resources.fewest,
        spares=0 if job.spec.script else resources.spares,  # a script's come once it trains
        priority=job.spec.priority,
        submit_index=job.submit_index,
        nodes=resources.nodes if job.spec.script else None,
        one_node=resources.one_node,
        wish=topology_request_of(job.spec),
        affinity=affinity_of(job.spec),
        recovering=recovering,
        survivors=tuple(member for member, fact in processes if _keeps_its_place(job, fact)),
        prepared=tuple(node for node, _ in _prepared(job, processes)),
        held=_held(job, facts, now, settings, processes, seen) if recovering else "",
        held_if_short=_held_if_short(job, facts, now, settings, seen),
        project=job.project,
        gpus=takes_gpus(job.spec),
        named_gpus=names_of(job),
        admitted=usage_of(job).slots,
        nominated=nominated,
        barred=barred.nodes,
        barred_why=barred.why,
        avoided=avoided,
        leaves=leaves and not _has_state_on(job, processes, avoided[0]),
    )
    if settings.whole_nodes and job.spec.script is not None:
        since_s = sighting_of(job, facts).since_s
        is_patient = now.monotonic_s - since_s < settings.whole_node_wait_s
        request = _for_whole_nodes(request, job, seen.freeing if is_patient else ())
    if job.spec.time_limit_s is not None:
        request = replace(request, left_s=time_left_s(job, facts, now))
        if not recovering and may_backfill(job, has_topology=bool(seen.locations)):
            request = replace(request, backfill_s=request.left_s + ending_s(settings))
    need = need_of(job)
    return request if need is None else _with_gpus(request, need, job, processes, seen)


def _for_whole_nodes(request: Request, job: Job, freeing: tuple[str, ...]) -> Request:
    """Adapt a request to take whole nodes, preferring the job's former ones, whose disks may have its saves.

    ``freeing`` lists nodes whose slots will soon be free. The request waits for those that the job used before, or for
    all of them if it has not run yet.
    """
    members = job.generation.members if job.generation else ()
    former = tuple(dict.fromkeys(member.node for member in members))
    used = set(former)
    awaited = [node for node in freeing if node in used or not used][:MAX_NAMED_NODES]
    held = f"slots are about to be free on {', '.join(awaited)}" if awaited else ""
    avoided = request.avoided if request.leaves else ()
    if job.incidents and job.incidents[-1].cause.exchanged:
        request, avoided = replace(request, leaves=True), ()
    avoided = tuple(dict.fromkeys(avoided + left_by(job)))
    if job.incidents and code_of(cause := job.incidents[-1].cause) is CauseCode.HOST_LEAVES:
        request = replace(request, barred=request.barred | {cause.node or ""})
    return replace(request, whole_nodes=former, held=request.held or held, avoided=avoided)


def _with_gpus(
    request: Request, need: GpuNeed, job: Job, processes: _Left, seen: Survey
) -> Request:
    survivors = [
        (member.node, fact.gpu) for member, fact in processes if _keeps_its_place(job, fact)
    ]
    kept = frozenset(
        uuid
        for node, uuid in survivors
        if seen.is_out_of_use(job, node, uuid) or _cannot_start_nccl(job, seen, node)
    )
    return replace(
        request,
        need=replace(need, kept=kept),
        survivor_gpus=tuple(uuid for _, uuid in survivors),
        prepared_gpus=tuple(fact.gpu for _, fact in _prepared(job, processes)),
        copies=copies_of(job.spec),
    )


def _keeps_its_place(job: Job, fact: WorkerFact) -> bool:
    """Return whether a process counts as a survivor that retains its rank.

    Spares do not. Neither does a new process from a failed planned change, which must not displace a rank that holds
    sharded state.
    """
    if has_pieces(job.spec) and job.generation is not None and job.generation.planned:
        return _has_state(fact)
    return fact.generation > 0


_Left = tuple[tuple[Member, WorkerFact], ...]


def _prepared(job: Job, processes: _Left) -> list[tuple[str, WorkerFact]]:
    """Return the processes that have no rank to keep, with their nodes. Spares that rehearse a lost rank come first."""
    held = {fact.rank for _, fact in processes if _keeps_its_place(job, fact)}
    found = [(member.node, fact) for member, fact in processes if not _keeps_its_place(job, fact)]
    return sorted(found, key=lambda pair: spares.worth(pair[1].spare, held), reverse=True)


def _survivors_and_spares(job: Job, facts: Facts, seen: Survey) -> _Left:
    """Return a failed generation's survivors, with their former ranks, and its spares on usable nodes."""
    incarnations = {host.node: host.incarnation for host in seen.hosts}
    return tuple(
        (Member(fact.rank, 0, name, incarnations[name]), fact)
        for name, reported in workers_of(job, facts)
        if name in incarnations
        and can_rejoin(fact := _without_damaged_state(job, reported), name, job)
        and _may_keep_gpu(job, seen, name, fact)
    )


def _without_damaged_state(job: Job, fact: WorkerFact) -> WorkerFact:
    """Return ``fact`` without state from before a rollback, which the process is going to discard."""
    if not job.is_rolled_back(fact.generation) or not _has_state(fact):
        return fact
    phase = fact.phase if fact.phase not in _AT_WORK else WorkerPhase.PARKED
    return replace(fact, has_state=False, phase=phase)


def _may_keep_gpu(job: Job, seen: Survey, node: str, fact: WorkerFact) -> bool:
    """Return whether a surviving process may continue on its GPU.

    A GPU that is out of use is allowed only to preserve the state on it, and never if it is quarantined.
    """
    if _cannot_start_nccl(job, seen, node):
        # NCCL opens all GPUs once in each process, so only one that has trained can connect again.
        has_trained = _has_state(fact) if job.spec.script is None else holds_state(fact)
        if not has_trained:
            return False
    if not job.spec.is_given_gpus or not seen.is_out_of_use(job, node, fact.gpu):
        return True
    gpu = seen.views[node].node.gpu(fact.gpu)
    is_sound = gpu is not None and gpu.state is not GpuState.QUARANTINED
    return is_sound and job.spec.script is None and _has_state(fact)


def _cannot_start_nccl(job: Job, seen: Survey, node: str) -> bool:
    need = need_of(job) if breaks_nccl(seen.views[node].report) else None
    return need is not None and need.whole


def _has_state_on(job: Job, processes: _Left, node: str) -> bool:
    here = (fact for member, fact in processes if member.node == node)
    return any(map(_has_state if job.spec.script is None else holds_state, here))


def has_unsaved_steps(turn: Turn, job: Job) -> bool:
    """Return whether a recovering job has progress beyond its last commit.

    That progress is in its survivors or in a checkpoint that is being committed.
    """
    done = _survivors_step(_survivors_and_spares(job, turn.facts, turn.survey)) or 0
    committing = _awaited(job, turn.facts, turn.now, turn.settings, None) is not None
    return committing or done > job.steps_in(job.origin())


def _survivors_step(processes: _Left) -> int | None:
    """Return the highest step that any survivor completed, or None if none has state."""
    return max((fact.step for _, fact in processes if _has_state(fact)), default=None)


def _has_state(fact: WorkerFact) -> bool:
    return fact.has_state or fact.phase in _AT_WORK


def _held(
    job: Job, facts: Facts, now: Now, settings: ReconcilerSettings, processes: _Left, seen: Survey
) -> str:
    """Return why a recovering job must wait even if slots are free, or an empty string."""
    waited_s = now.monotonic_s - sighting_of(job, facts).since_s
    if waited_s < job.backoff_s:
        return f"it restarts {job.backoff_s:.1f} s after the failure"
    awaited = _awaited(job, facts, now, settings, _survivors_step(processes))
    if awaited is not None:
        return f"checkpoint of step {awaited} is being committed"
    return awaited_probe(job) or awaited_host_probe(job, seen.basis.nodes, now.wall_s)


def _held_if_short(
    job: Job, facts: Facts, now: Now, settings: ReconcilerSettings, seen: Survey
) -> str:
    """Return why a job should briefly wait for slots that are about to be free, or an empty string.

    A dataset job takes what is free and never grows, so it would miss such a slot for hours. A job confined to one node
    or domain that missed its failed rank's slot would have to abandon all its survivors.
    """
    freeing = seen.freeing
    failed = job.generation if job.status is JobStatus.RECOVERING else None
    if failed and job.spec.resources.one_node:
        freeing = tuple(node for node in freeing if node == failed.members[0].node)
    elif failed and (wish := topology_request_of(job.spec)) and wish.within:
        own = seen.location(failed.members[0].node).domain(wish.within)
        freeing = tuple(node for node in freeing if seen.location(node).domain(wish.within) == own)
    elif not is_dataset_job(job.spec):
        return ""
    if not freeing:
        return ""
    if now.monotonic_s - sighting_of(job, facts).since_s >= job.backoff_s + settings.settle_s:
        return ""
    return f"more slots are about to be free on {', '.join(freeing[:MAX_NAMED_NODES])}"


def _awaited(
    job: Job, facts: Facts, now: Now, settings: ReconcilerSettings, done: int | None
) -> int | None:
    """Return the newest step whose pending commit a recovery should wait for, or None.

    ``done`` is the step that the survivors have reached, if any; only later checkpoints are worth waiting for.
    """
    if now.monotonic_s - sighting_of(job, facts).since_s >= settings.commit_wait_s:
        return None
    assert job.generation is not None  # the job is recovering
    number, resume_step = job.generation.number, job.generation.resume_step
    committing = [
        step
        for job_id, generation, step in facts.writing
        # Include the previous generation's checkpoints if the log would accept them: the failed one
        # may never have started.
        if job_id == job.job_id
        and not job.is_rolled_back(generation)
        and (
            generation == number
            or (generation == number - 1 and (job.generation.planned or step <= resume_step))
        )
    ]
    # Survivors resume from their own state, so an older checkpoint can be committed while they train.
    return max((step for step in committing if done is None or done < step), default=None)


def on_waiting(turn: Turn, job: Job) -> list[Decision]:
    """Form a generation for a QUEUED job once the scheduler has found slots for its ranks."""
    placement = turn.schedule.placements.get(job.job_id)
    return [_form(turn, job, placement, None)] if placement else []


def _steps_kept(turn: Turn, job: Job, placement: Placement) -> int | None:
    """Return the highest step that a placed survivor is sure to have; None if state may be incomplete.

    If only some of a node's survivors stay, its agent chooses which.
    """
    joining = set(placement.joining)
    staying = Counter(member.node for member in placement.members if member.rank not in joining)
    processes = _survivors_and_spares(job, turn.facts, turn.survey)
    kept = []
    for member, fact in sorted(processes, key=lambda survivor: _survivors_step((survivor,)) or 0):
        if fact.generation > 0 and staying[member.node] > 0:
            staying[member.node] -= 1
            kept.append((member, fact))
    survivors = tuple(kept)
    return _survivors_step(survivors) if _have_all_pieces(job, survivors) else None


def _have_all_pieces(job: Job, survivors: _Left) -> bool:
    """Return whether the survivors are known to hold every shard of the state; True if it is not sharded.

    That is unknown until a generation trains, since shards may be in transit. Either result is safe: ranks resume from
    the newest complete state that they find, and leave if it is older than the generation's resume step.
    """
    if not has_pieces(job.spec):
        return True
    failed = job.generation
    if failed is None or failed.running_at is None:
        return False
    holders = (member for member, fact in survivors if fact.generation == failed.number)
    return hold_all_pieces(job.spec, failed, holders)


def on_recovering(turn: Turn, job: Job) -> list[Decision]:
    """Commit a RECOVERING job's complete checkpoints, then form its next generation."""
    run = running(job, turn.facts)
    initial = job.origin()
    if initial is not None and initial is job.initial and initial.reason:
        why = f"it cannot begin with {_initial_text(job)}: {initial.reason}"
        return [finish(run, JobStatus.FAILED, why)]
    writing = write_decisions(turn, run, progress(turn, run).complete)
    placement = turn.schedule.placements.get(job.job_id)
    if placement is None:
        return writing
    done = _steps_kept(turn, job, placement)
    if any(
        decision.action.step > (done or 0)
        for decision in writing
        if isinstance(decision.action, WriteManifest)
    ):
        return writing  # commit first, then resume from it
    if _awaited(job, turn.facts, turn.now, turn.settings, done) is not None:
        return writing  # the survivors that were far enough ahead got no slots
    return [*writing, _form(turn, job, placement, done)]


def _form(turn: Turn, job: Job, placement: Placement, done: int | None) -> Decision:
    if job.spec.script is not None:
        # Scripts that survive in place have already read their ranks, which therefore cannot change.
        processes = _survivors_and_spares(job, turn.facts, turn.survey)
        stays = any(holds_state(fact) for _, fact in processes)
        stays &= not (job.last_attempt and job.last_attempt.given_up)
        stays &= job.generation is None or len(job.generation.members) == len(placement.members)
        placement = spares.as_rehearsed(placement, _prepared(job, processes))
        placement, done = placement if stays else renumber_by_node(placement), None
        placement = spares.with_unused(job, placement)
    owned = _ownership(turn, job, placement, planned=False)
    placement = owned.placement
    newest = job.origin()
    number = job.generation_number + 1
    saved = job.steps_in(newest)
    source = _source_text(job, placement, done)
    reason = (
        f"generation {number}: {describe(placement.members)}{source}{_remarks(turn, job, owned)}"
    )
    generation = Generation(
        number=number,
        members=placement.members,
        joining=placement.joining if number > 1 else (),
        spares=placement.spares,
        formed_at=turn.now.wall_s,
        reason=reason,
        resume_step=max(saved, done or 0),
        checkpoint_step=newest.step if newest else None,
        from_initial=newest is not None and newest is job.initial,
        owners=owned.owners,
        homes=owned.homes,
        gpus=_assigned(placement.gpus),
        locations=_locations(turn, placement),
    )
    return _formed(turn, job, generation, out_of_turn=placement.out_of_turn)


def _formed(turn: Turn, job: Job, generation: Generation, *, out_of_turn: bool = False) -> Decision:
    reason = generation.reason + remark_on_hosts(turn, job, generation)
    command = FormGeneration(
        job_id=job.job_id, generation=replace(generation, reason=reason), out_of_turn=out_of_turn
    )
    return Decision(action=command, reason=reason)


def _locations(turn: Turn, placement: Placement) -> dict[str, Location]:
    locations = {member.node: turn.survey.location(member.node) for member in placement.members}
    return locations if len(set(locations.values())) > 1 else {}


def _assigned(gpus: tuple[str, ...]) -> tuple[str, ...]:
    """Return ``gpus``, or an empty tuple if none is known, as at levels without GPU assignment."""
    return gpus if any(gpus) else ()


def _source_text(job: Job, placement: Placement, done: int | None) -> str:
    newest = job.origin()
    saved = job.steps_in(newest)
    if done is not None and done >= saved:
        # ``done`` is only their last report. The incident gets the exact step once they have resumed.
        what = "pieces" if has_pieces(job.spec) else "state"
        return f" from the {what} that its survivors have"
    if newest is not None and newest is job.initial:
        source = f" from {_initial_text(job)}"
    elif (job.generation is None and newest is None) or job.spec.script is not None:
        return ""  # only a script knows where it resumes
    else:
        source = f" from the checkpoint of step {saved}" if newest else " from scratch"
    if job.is_rolled_back(job.generation_number):
        return source
    has_survivors = len(placement.joining) < len(placement.members)
    if done is not None or job.generation is None or not (has_survivors and has_pieces(job.spec)):
        return source
    if job.generation.running_at is None:
        return f"{source}, unless its survivors have all pieces of a newer state"
    return f"{source}, since a piece of its state has no holder left"


def _ownership(turn: Turn, job: Job, placement: Placement, *, planned: bool) -> Ownership:
    if turn.level < Feature.SHARD_OWNERS:
        return Ownership(placement)
    return ownership(
        job.spec,
        job.training_generation,
        placement,
        planned=planned,
        locations=turn.survey.locations,
    )


def _remarks(turn: Turn, job: Job, owned: Ownership) -> str:
    nodes = [member.node for member in owned.placement.members]
    locations = by_rank(_locations(turn, owned.placement), nodes)
    layout = layout_of(job.spec, nodes, owned.owners, locations)
    moves = owned.reason if job.datasets else ""  # other jobs have no dataset files to fetch again
    wish = topology_request_of(job.spec)
    where = whereabouts(wish, [turn.survey.location(node) for node in nodes]) if wish else ""
    passes = OUT_OF_TURN if owned.placement.out_of_turn else ""
    remarks = (where, passes, moves, layout.warning(saves=job.spec.saves))
    return "".join(f"; {remark}" for remark in remarks if remark)


def _initial_text(job: Job) -> str:
    wanted, initial = job.spec.init_from, job.initial
    assert wanted is not None
    assert initial is not None  # set whenever ``init_from`` is
    what = "the model in " if wanted.weights_only else ""
    return f"{what}the checkpoint of step {initial.step} of job {wanted.job}"


# --- planned changes -------------------------------------------------------------------------------------------


def start_planned_change(turn: Turn, run: RunView) -> list[Decision]:
    """Start a planned change if a running job's ranks, spares or audit frequency should change."""
    job, placement = run.job, turn.changes.get(run.job.job_id)
    if placement is None:
        is_due = audits_are_outdated(turn, job, run.generation) and is_settled(turn, job)
        what = "keeps its ranks, and changes how much they audit"
        return [_plan(turn, run, _as_it_is(run.generation), what)] if is_due else []
    if placement.keeps_ranks_of(run.generation):
        reason = f"{describe(placement.spares)} as spares" if placement.spares else "no spares"
        command = PlaceSpares(
            job_id=job.job_id,
            generation=run.generation.number,
            spares=placement.spares,
            reason=reason,
            gpus=_assigned(placement.gpus[len(placement.members) :]),
        )
        return [Decision(action=command, reason=reason)]
    before, after = len(run.generation.members), len(placement.members)
    verb = "moves to" if after == before else "grows to" if after > before else "shrinks to"
    owned = _ownership(turn, job, placement, planned=True)
    remarks = _remarks(turn, job, owned) + _gpus_left(turn, run, placement)
    return [_plan(turn, run, owned, f"{verb} {describe(placement.members)}{remarks}")]


def _gpus_left(turn: Turn, run: RunView, placement: Placement) -> str:
    members, survey = run.generation.members, turn.survey
    left = (member for member in members if survey.gpu_of(run.job, member) not in placement.gpus)
    names = unusable_gpus(survey, run.job, left)
    return f"; it leaves {names}" if names else ""


def undo(turn: Turn, run: RunView, why: str) -> list[Decision]:
    """Cancel a planned change before any rank has switched, so that the training ranks continue."""
    outgoing = run.job.outgoing
    if outgoing is None:
        return []
    what = shortened(f"stays as it was: {why}", MAX_REASON_BYTES)
    return [_plan(turn, run, _as_it_is(outgoing), what)]


def _as_it_is(generation: Generation) -> Ownership:
    placement = Placement(generation.members, spares=generation.spares, gpus=generation.gpus)
    return Ownership(placement, generation.owners, generation.homes)


def _plan(turn: Turn, run: RunView, owned: Ownership, what: str) -> Decision:
    placement, newest = owned.placement, run.job.origin()
    number = run.job.generation_number + 1
    reason = f"generation {number} {what}"
    generation = Generation(
        number=number,
        members=placement.members,
        joining=placement.joining,
        spares=placement.spares,
        planned=True,
        formed_at=turn.now.wall_s,
        reason=reason,
        resume_step=at_work(run.job, turn.facts).highest_step,
        checkpoint_step=newest.step if newest else None,
        from_initial=newest is not None and newest is run.job.initial,
        owners=owned.owners,
        homes=owned.homes,
        gpus=_assigned(placement.gpus),
        locations=_locations(turn, placement),
    )
    return _formed(turn, run.job, generation)
