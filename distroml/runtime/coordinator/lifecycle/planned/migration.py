"""Migration through a checkpoint, for ranks that must move but cannot hand over their state.

Pure; used by ``reconciler``. A planned change (``resizing``) needs ranks that stay and transfer the state. That is
impossible if:

- the job's only rank is drained, or all its nodes shut down at once;
- only nodes with another worker version have capacity;
- all holders of some piece leave;
- the job must move as a whole, because it runs on one node or its domain is full.

``VacateGeneration`` then makes the ranks stop at a step boundary and save a checkpoint. Once that is committed the
generation ends, and the next one resumes from it when there is capacity. The log records which checkpoint is complete,
so a crash during migration is safe.

A script that recovers in place needs no checkpoint: its ranks are replaced as after a failure, while the others hold
the state. One that restarts from memory stores its snapshot, or carries it (``carrying``). Both first
train on while spares rehearse as the ranks that leave (``successors``).

A script on whole nodes, as under ``distroml-run --nnodes MIN:MAX``, also grows this way, right after a save of its own.
One whose memory snapshot fits another number of ranks needs none (``room``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from distroml.common.text.quantities import first_of
from distroml.model import Cause, FailureKind, Member
from distroml.model.commands import VacateGeneration
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.jobs.evidence.sentences import GROWS
from distroml.model.layout.kept_state import state_for
from distroml.model.layout.script_facts import Recovery, Resumption, ScriptFact
from distroml.model.reports import WorkerFact, WorkerOutcome, WorkerPhase
from distroml.runtime.coordinator.checkpoints import carrying
from distroml.runtime.coordinator.checkpoints.progress import Progress
from distroml.runtime.coordinator.decisions import Decision, RunView, Turn
from distroml.runtime.coordinator.gpu_allocation.pools import need_of
from distroml.runtime.coordinator.health.hosts import asked_to_move
from distroml.runtime.coordinator.lifecycle.completion import final_checkpoint_problem
from distroml.runtime.coordinator.lifecycle.failing import fail_generation, verdict_against
from distroml.runtime.coordinator.lifecycle.failure_cause import Blame, Evidence, ranks_text
from distroml.runtime.coordinator.lifecycle.planned import room, successors
from distroml.runtime.coordinator.lifecycle.planned.resizing import (
    is_settled,
    room_elsewhere,
    unusable_gpus,
)
from distroml.runtime.coordinator.lifecycle.scripts import holds_state
from distroml.runtime.coordinator.monitoring.facts import sighting_of
from distroml.runtime.coordinator.scheduling.eligibility import barred_for, closed_to
from distroml.runtime.coordinator.scheduling.pending_reason import named
from distroml.runtime.coordinator.scheduling.placement import MAX_NAMED_NODES
from distroml.runtime.coordinator.scheduling.topology.connectivity import reachable_from
from distroml.runtime.coordinator.scheduling.topology.holders import hold_all_pieces
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.versions import by_version, free_slots
from distroml.runtime.coordinator.scheduling.topology.whole_nodes import line_up
from distroml.runtime.coordinator.scheduling.topology.wishes import (
    free_room,
    most_ranks,
    outside,
    topology_request_of,
)

FRESH_S, FRESH_STEPS = 2.0, 2
"""The training, in either unit, for which a save still counts as just made. It is reported only after the next step."""


def has_no_successor(turn: Turn, run: RunView) -> bool:
    """Return whether ranks that must leave their nodes should do so through a checkpoint now.

    That is the case if a planned change cannot transfer their state, and either a node is about to stop or the job fits
    elsewhere.
    """
    spec, members = run.job.spec, run.generation.members
    if turn.survey.evicting.isdisjoint(member.node for member in members):
        return False
    planned = turn.changes.get(run.job.job_id)
    if run.job.outgoing is not None or (planned and not planned.keeps_ranks_of(run.generation)):
        return False
    views = [turn.survey.views.get(member.node) for member in members]
    lasting = [
        member for member, view in zip(members, views, strict=True) if not (view and view.leaving)
    ]
    stops = len(lasting) < len(members)
    if stops and not (lasting and hold_all_pieces(spec, run.generation, lasting)):
        return True  # what is not saved now is lost, whether there is capacity elsewhere or not
    staying = [member for member in members if not turn.survey.to_move(run.job, member)]
    if len(staying) == len(members):
        return False
    hosts = _open_to(turn, run, staying)
    if spec.resources.one_node:
        held = Counter(member.node for member in staying)
        slots = (host.free + held[host.node] for host in hosts if not host.closed)
        return max(slots, default=0) >= spec.resources.fewest
    if spec.topology.required:
        hands_over = spec.script is None and len(members) > 1
        if (
            hands_over
            and hold_all_pieces(spec, run.generation, staying)
            and _room(turn, run, staying)
        ):
            return False
        held = Counter(member.node for member in staying)
        host_groups = by_version(
            replace(host, free=host.free + held[host.node]) for host in hosts
        ).values()
        most = max(
            (most_ranks(topology_request_of(spec), group) for group in host_groups), default=0
        )
        return most >= spec.resources.fewest or (stops and spec.script is not None)
    free = free_slots(hosts)
    if spec.script is not None:
        return stops or max(free.values(), default=0) + len(staying) >= spec.resources.fewest
    if len(members) == 1:
        return any(free.values())
    own = turn.survey.worker_protocol(members)
    if own is None:
        return False
    if not hold_all_pieces(spec, run.generation, staying):
        free[own] = free.get(own, 0) + len(staying)
    elif free.pop(own, 0) > 0:
        return False
    # A node that stops during an upgrade returns with another worker version, which could not take
    # over the state.
    if stops and turn.survey.has_other_workers(own):
        return True
    return max(free.values(), default=0) >= spec.resources.fewest


def _open_to(turn: Turn, run: RunView, staying: Sequence[Member]) -> list[Host]:
    """Return the hosts available to the next generation, counting slots freed by a change of GPU."""
    hosts = closed_to(barred_for(run.job, turn.survey).nodes, turn.schedule.left).values()
    if (need := need_of(run.job)) is None:
        return list(hosts)
    freed = Counter(member.node for member in run.generation.members if member not in staying)
    return [replace(host, free=host.free + freed[host.node]).with_gpus(need) for host in hosts]


def _room(turn: Turn, run: RunView, staying: Sequence[Member]) -> int:
    """Return how many new ranks could join ``staying``."""
    members, wish, survey = run.generation.members, topology_request_of(run.job.spec), turn.survey
    hosts = by_version(_open_to(turn, run, staying)).get(survey.worker_protocol(members) or 0, [])
    barred = outside(wish, hosts, survey.locations_of(members))
    near = (host for host in hosts if host.node not in barred)
    return free_room(wish, near, survey.locations_of(staying))


def ask_to_vacate(turn: Turn, run: RunView) -> list[Decision]:
    """Request that the ranks save a checkpoint and exit, if they must move or can grow, and have not been asked."""
    if run.generation.vacated:
        return _carry(turn, run)
    if not (has_no_successor(turn, run) or _saves_to_move(turn, run)):
        return _grow(turn, run) if _is_short(turn, run) else []
    if successors.are_awaited(turn, run):
        return []
    if going := _to_replace(turn, run):
        return _replace(turn, run, going)
    views = (turn.survey.views.get(member.node) for member in run.generation.members)
    if any(view and view.node.drain_deadline and view.notice_s is None for view in views):
        return []  # wait until a report carries the deadline, which a script queries immediately
    if carrying.awaits_copy(turn, run):
        return []
    number = run.generation.number
    then = "a checkpoint is saved, and the run resumes elsewhere"
    if leaving := successors.warm_for(turn, run):
        then = "spares have rehearsed, and take over after the next step"
    elif run.job.spec.script is not None:
        then = "its script is asked to end, and starts again elsewhere"
    reason = f"generation {number}: {_left(turn, run, leaving)}; {then}"
    command = VacateGeneration(
        job_id=run.job.job_id,
        generation=number,
        reason=reason,
        leaving=tuple(member.rank for member in leaving),
    )
    return [Decision(action=command, reason=reason)]


def _carry(turn: Turn, run: RunView) -> list[Decision]:
    """End a script's vacated generation before its state is stored, and keep the workers that hold it in memory."""
    job, members = run.job, run.generation.members
    if job.spec.script is None or job.should_stop or job.should_release_slots:
        return []
    going = [member for member in members if turn.survey.to_move(job, member)]
    staying = [member for member in members if member not in going]
    if carrying.has_failed_to_store(run):
        then = "its state could not be stored, and only the nodes that stay have it in memory"
        then = then if staying else "its state could not be stored"
    elif carrying.may_carry(turn, run, staying) and _room(turn, run, staying) >= len(going):
        if not staying or job.spec.resources.one_node:
            return []
        then = "the nodes that stay have its state in memory"
    else:
        return []
    if not going:  # the drain was undone
        return fail_generation(turn, run, _without_blame(turn, run, f"its script starts again; {then}"), [])  # fmt: skip
    reason = f"{_left(turn, run, going)}; {then}"
    return fail_generation(
        turn, run, verdict_against(turn, run, FailureKind.NODE_LEFT, reason, going), []
    )


def _saves_to_move(turn: Turn, run: RunView) -> bool:
    """Return whether ranks flagged to move must do so through a checkpoint, and have somewhere to go.

    That is the case if their nodes hold the only copy of some of the state, and all ranks on those nodes fit elsewhere.
    """
    job, asking = run.job, {member.node for member in asked_to_move(run.job)}
    if not asking or job.job_id in turn.changes or job.should_stop or not is_settled(turn, job):
        return False
    going = [member for member in run.generation.members if member.node in asking]
    staying = [member for member in run.generation.members if member not in going]
    is_needed = not staying or not hold_all_pieces(job.spec, run.generation, staying)
    return is_needed and room_elsewhere(turn, job, going) >= len(going)


def _to_replace(turn: Turn, run: RunView) -> list[Member]:
    """Return the script ranks that can be replaced while the others hold the state in place.

    If all ranks must leave, the last one follows in a second move.
    """
    members, survey = run.generation.members, turn.survey
    if run.job.spec.resources.one_node or not any(map(holds_state, run.ranks.values())):
        return []
    going = [member for member in members if survey.to_move(run.job, member)]
    staying = [member for member in members if member not in going]
    if survey.worker_protocol(members) is None or _room(turn, run, staying) < len(going):
        return []
    if staying:
        return going
    last = survey.views.get(going[-1].node)
    return going[:-1] if last and not last.leaving and not last.node.drain_deadline else []


def _replace(turn: Turn, run: RunView, going: Sequence[Member]) -> list[Decision]:
    """Fail the generation in order to replace the ranks in ``going`` by recovery in place.

    This waits until all ranks have completed a step, since a process from the last recovery may not have the state yet.
    """
    facts = [run.ranks.get(member.rank) for member in run.generation.members]
    if not all(fact and holds_state(fact) and fact.marks.stepped_at is not None for fact in facts):
        return []
    reason = f"{_left(turn, run, going)}; the others keep the state in place"
    return fail_generation(
        turn, run, verdict_against(turn, run, FailureKind.NODE_LEFT, reason, going), []
    )


def end_when_vacated(
    turn: Turn, run: RunView, outcomes: Mapping[int, WorkerOutcome], at: Progress
) -> list[Decision]:
    """End a generation whose ranks have exited to migrate, once their checkpoint is committed or has failed."""
    outcome = outcomes[min(outcomes)]
    if _is_short(turn, run) and turn.survey.evicting.isdisjoint(
        m.node for m in run.generation.members
    ):
        return _end_to_grow(turn, run)
    if run.job.spec.script is not None:
        reason = f"{_left(turn, run)}; its script starts again elsewhere"
        if parts := state_for(run.job).parts:
            reason += f", and its state of step {parts[0].step} is stored"
        verdict = verdict_against(turn, run, FailureKind.NODE_LEFT, reason, run.generation.members)
        return fail_generation(turn, run, verdict, [])
    problem = final_checkpoint_problem(turn, run, outcome, at)
    if problem is None:
        return []
    saved = "saved" if not problem else f"not saved because {problem}"
    reason = f"{_left(turn, run)}; step {outcome.step} is {saved}"
    verdict = verdict_against(turn, run, FailureKind.NODE_LEFT, reason, run.generation.members)
    return fail_generation(turn, run, verdict, [])


def _left(turn: Turn, run: RunView, some: Sequence[Member] = ()) -> str:
    members = some or run.generation.members
    if gpus := unusable_gpus(turn.survey, run.job, members):
        return f"it leaves {gpus}"
    nodes = sorted({member.node for member in members})
    ranks = ranks_text([member.rank for member in members])
    return f"{ranks} leave{'s'[: len(members) == 1]} node{'s'[: len(nodes) != 1]} {first_of(nodes, MAX_NAMED_NODES)}"


# --- growth ----------------------------------------------------------------------------------------------------


def _is_short(turn: Turn, run: RunView) -> bool:
    """Return whether a script on whole nodes has fewer ranks than it wants."""
    spec = run.job.spec
    is_script = turn.settings.whole_nodes and spec.script is not None
    return is_script and len(run.generation.members) < spec.resources.workers


def _grow(turn: Turn, run: RunView) -> list[Decision]:
    """End a script's generation if more nodes are available and a restart on them would lose no work."""
    job, members = run.job, run.generation.members
    if not job.spec.max_restarts or job.should_stop or turn.survey.suspects(members):
        return []
    since_s = sighting_of(job, turn.facts).generation_since_s
    if turn.now.monotonic_s - since_s < turn.settings.grow_pause_s:
        return []
    facts = [run.ranks[member.rank] for member in members if member.rank in run.ranks]
    scripts = [fact.script for fact in facts if fact.script and fact.phase is WorkerPhase.TRAINING]
    if len(scripts) < len(members):
        return []
    if not (joining := _joining(turn, run)):
        return room.withdraw(run, "the host that was to join has gone")
    reason = _growth(run, joining)
    if job.incidents and job.incidents[-1].cause.error == reason:
        return []  # that was tried, and the placement did not take those nodes
    if all(_keeps_processes(script, in_place=job.spec.in_place) for script in scripts):
        has_state = all(fact.marks.stepped_at is not None for fact in facts)
        return _end_to_grow(turn, run) if has_state else []
    if not room.can_be_made(turn, run):
        if withdrawal := room.withdraw(run, "more ranks could not go on from its snapshot"):
            return withdrawal
    elif not room.is_overdue(turn, run):
        return room.ask(turn, run, joining, reason)
    if any(_ignores_saves(script, job.spec.on_restart) for script in scripts):
        return []
    if not any(_has_just_saved(turn, run, m.node, run.ranks[m.rank]) for m in members):
        return []
    number = run.generation.number
    reason = f"generation {number}: {reason}; its script has saved, and starts again"
    command = VacateGeneration(job_id=job.job_id, generation=number, reason=reason)
    return [Decision(action=command, reason=reason)]


def end_when_room_is_made(turn: Turn, run: RunView, evidence: Sequence[Evidence]) -> list[Decision]:
    """End a generation whose scripts exit with a memory snapshot, once all have."""
    return [] if room.awaits_exits(turn, run, evidence) else _end_to_grow(turn, run)


def _end_to_grow(turn: Turn, run: RunView) -> list[Decision]:
    reason = _growth(run, _joining(turn, run))
    return fail_generation(turn, run, _without_blame(turn, run, reason, CauseCode.GROWS), [])


def _keeps_processes(script: ScriptFact, *, in_place: bool) -> bool:
    """Return whether a script's survivors carry its state into a larger world. Those of a framework cannot."""
    return script.recovery is Recovery.SURVIVORS and (script.is_elastic or not in_place)


def _joining(turn: Turn, run: RunView) -> list[str]:
    """Return the nodes that the next generation would add."""
    members, wanted = run.generation.members, run.job.spec.resources
    own, hosts = Counter(member.node for member in members), _open_to(turn, run, members)
    near = reachable_from({host.node: host for host in hosts}, own).values()
    free = {host.node: host.slots for host in near if not host.closed and host.free >= host.slots}
    nodes = line_up({**free, **own}, list(own), wanted.workers, wanted.nodes)
    return [node for node in nodes if node not in own]


def _growth(run: RunView, joining: Sequence[str]) -> str:
    """Describe the change for which a generation ends."""
    if not joining:
        return f"{GROWS} no further, since the host that was to join has gone"
    count = len({member.node for member in run.generation.members})
    return f"{GROWS} from {count} to {count + len(joining)} hosts, with {named(joining)}"


def _without_blame(
    turn: Turn, run: RunView, reason: str, code: CauseCode = CauseCode.OTHER
) -> Blame:
    """Return a verdict that ends a generation, as in order to grow. It blames nobody, so all workers stay."""
    return Blame(
        cause=Cause(kind=FailureKind.NODE_LEFT, error=reason, code=code),
        collateral=tuple(member.rank for member in run.generation.members),
        culprits=(),
        observed_at=turn.now.wall_s,
        reason=reason,
        echoes_only=False,
    )


def _ignores_saves(script: ScriptFact, on_restart: str) -> bool:
    lacks_argument = script.resumption is Resumption.NEEDS_ARGUMENT and not on_restart
    return lacks_argument or script.resumption is Resumption.IGNORED_SAVE


def _has_just_saved(turn: Turn, run: RunView, node: str, fact: WorkerFact) -> bool:
    save = fact.script.save if fact.script else None
    if save is None:
        return False
    saved_at = save.modified_ns / 1e9 + turn.facts.nodes[node].behind_s
    if saved_at <= run.generation.formed_at:
        return False
    if save.step is None or fact.timing is None:
        return turn.now.wall_s - saved_at <= FRESH_S
    steps = fact.step - save.step  # an evaluation since the save is no loss
    return steps <= FRESH_STEPS or steps * fact.timing.step_s <= FRESH_S
