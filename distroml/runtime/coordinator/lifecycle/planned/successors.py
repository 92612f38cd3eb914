"""Whether a script's planned move waits for spares that rehearse as the ranks that leave. Pure."""

from __future__ import annotations

from typing import Final

from distroml.model import Job, Member, NodeStatus
from distroml.model.layout.script_facts import Readiness, Recovery
from distroml.model.levels import Feature
from distroml.model.nodes.gpus import GpuState
from distroml.model.reports import WorkerFact
from distroml.runtime.coordinator.decisions import RunView, Turn
from distroml.runtime.coordinator.lifecycle.scripts import holds_state
from distroml.runtime.coordinator.monitoring.facts import members_facts, workers_of

RESERVE_S, RESERVE_STEPS = 30.0, 4
"""The end of a termination notice that is left to a move without spares: the usual grace period, and its last steps."""
_BY_WORTH: Final = (Readiness.COLD, Readiness.REHEARSING, Readiness.WARM)


def to_rehearse(turn: Turn, job: Job) -> list[Member]:
    """Return the ranks of a script that must move, if warm spares could take their places beside ranks that stay."""
    generation, survey = job.generation, turn.survey
    if generation is None or not survey.evicting or turn.level < Feature.SCRIPT_SPARES:
        return []
    going = [member for member in generation.members if survey.to_move(job, member)]
    if job.spec.script is None or not 0 < len(going) < len(generation.members):
        return []
    ranks = members_facts(job, turn.facts)
    if job.spec.resources.one_node or len(ranks) < len(generation.members):
        return []
    if job.spec.in_place and any(map(holds_state, ranks.values())):
        return going if all(_has_recording(ranks[member.rank]) for member in going) else []
    staying = {member.node for member in generation.members if member not in going}
    # Each part of a memory snapshot is on two nodes, so only one may go.
    has_copy = len({member.node for member in going} - staying) <= 1
    return going if has_copy and all(map(_can_hand_over, ranks.values())) else []


def are_awaited(turn: Turn, run: RunView) -> bool:
    """Return whether the ranks that must move should train on, because spares are rehearsing as them."""
    going = to_rehearse(turn, run.job)
    spares = (turn.changes.get(run.job.job_id) or run.generation).spares
    if not going or len(spares) < len(going):
        return False
    readiness = _readiness(turn, run, going)
    is_under_way = Readiness.REHEARSING in readiness and Readiness.COLD not in readiness
    return is_under_way and all(_has_time(turn, run, member) for member in going)


def warm_for(turn: Turn, run: RunView) -> list[Member]:
    """Return the ranks that must move, if a spare is warm for each."""
    going = to_rehearse(turn, run.job)
    return going if going and _readiness(turn, run, going) == {Readiness.WARM} else []


def _has_recording(fact: WorkerFact) -> bool:
    handover = fact.script.handover if fact.script else None
    return handover is not None and handover.recording is not None


def _can_hand_over(fact: WorkerFact) -> bool:
    """Return whether a loop can take a last snapshot without a signal, which ``distroml-run`` cannot ask of it."""
    script = fact.script
    is_loop = script is not None and script.recovery is Recovery.MEMORY and not script.is_launched
    return is_loop and _has_recording(fact)


def _readiness(turn: Turn, run: RunView, going: list[Member]) -> set[Readiness]:
    """Return how far the best spare of each rank is. One that has yet to begin counts as rehearsing."""
    nodes = {spare.node for spare in run.generation.spares if not turn.survey.gone(spare)}
    known: dict[int, Readiness] = {}
    for node, fact in workers_of(run.job, turn.facts):
        spare = fact.spare
        if spare is None or node not in nodes or fact.ended_at is not None:
            continue
        if spare.generation == run.generation.number:
            found = known.get(spare.rank, Readiness.COLD), spare.readiness
            known[spare.rank] = max(found, key=_BY_WORTH.index)
    return {known.get(member.rank, Readiness.REHEARSING) for member in going}


def _has_time(turn: Turn, run: RunView, member: Member) -> bool:
    """Return whether a rank may still train where it is. On a faulty GPU it may not."""
    view, since = turn.survey.views[member.node], []
    if turn.survey.is_out_of_use(run.job, member.node, uuid := turn.survey.gpu_of(run.job, member)):
        gpu = view.node.gpu(uuid)
        is_faulty = uuid in run.job.health.faulty_gpus
        if gpu is None or gpu.missing or gpu.state is GpuState.QUARANTINED or is_faulty:
            return False
        since.append(gpu.changed_at)
    if view.status is NodeStatus.DRAINING:
        since.append(turn.now.wall_s if view.changed else view.node.changed_at)
    waited_s = abs(turn.now.wall_s - min(since))  # the log's times come from another clock
    if view.notice_s is None:
        return not view.leaving and waited_s < turn.settings.rehearsal_wait_s
    timing = run.ranks[member.rank].timing
    reserve_s = RESERVE_S + RESERVE_STEPS * (timing.slowest_s if timing else 0.0)
    # Half of a notice stays with the script's own handler, as it does when a step takes long.
    return view.notice_s > reserve_s and waited_s < min(
        view.notice_s, turn.settings.rehearsal_wait_s
    )
