"""Which ranks the spares of a script rehearse. Pure.

All agents derive the same answer from the log and the ranks' reports. Ranks that are about to leave come first. The other
spares prepare for the loss of any node with ranks, one node in each turn.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from distroml.model import Generation, Job, JobStatus, Member, Node, NodeStatus
from distroml.model.layout.script_facts import MAX_TURNS, Handover
from distroml.model.reports import WorkerFact
from distroml.runtime.agent.assignment import Process
from distroml.runtime.control.messages import Join, Rehearse
from distroml.spec import MAX_SCRIPT_RANKS


class Part(NamedTuple):
    """The rank that a spare rehearses in one turn."""

    rank: int
    job: Job
    """The job as it would be with the spares in their places."""
    is_urgent: bool
    has_device: bool
    beside: tuple[int, ...]
    """All ranks that the spare's node would take."""

    def order(self, join: Join, handovers: Mapping[int, Handover]) -> Rehearse:
        others = [None if rank in self.beside else handovers[rank] for rank in sorted(handovers)]
        return Rehearse(
            join=join,
            handover=handovers[self.rank],
            roles=tuple(None if other is None else other.role for other in others),
            local_ranks=tuple(None if other is None else other.local_rank for other in others),
            is_urgent=self.is_urgent,
            has_device=self.has_device,
        )


def order_of(
    parts: Sequence[Part], joins: Sequence[Join], handovers: Mapping[int, Handover]
) -> Rehearse:
    """Return the message for a spare with these parts, each of which would give it one of ``joins``."""
    first, *later = (part.order(join, handovers) for part, join in zip(parts, joins, strict=True))
    return replace(first, later=tuple(later))


def handovers_of(job: Job, facts_on: Callable[[str], Iterable[WorkerFact]]) -> dict[int, Handover]:
    """Return what the ranks of a job's newest generation offer to spares, by rank."""
    nodes = {member.node for member in job.generation.members} if job.generation else ()
    return {
        fact.rank: fact.script.handover
        for node in nodes
        for fact in facts_on(node)
        if (fact.run_id, fact.generation) == (job.run_id, job.generation_number)
        and fact.script
        and fact.script.handover
    }


def parts_of(
    job: Job,
    nodes: Mapping[str, Node],
    own: str,
    spares: Sequence[Process],
    handovers: Mapping[int, Handover],
) -> dict[int, list[Part]]:
    """Return the parts of each of the ``spares`` on node ``own``, by worker and in the order of their turns.

    There are none unless all ranks train and have a handover. A spare without a part goes on with its last ones.
    """
    generation = job.generation
    if generation is None or generation.vacated or job.status is not JobStatus.RUNNING:
        return {}
    if sorted(handovers) != [member.rank for member in generation.members]:
        return {}
    counts = Counter(spare.node for spare in generation.spares)
    leaving = [
        member
        for member in generation.members
        if handovers[member.rank].is_leaving or _must_move(generation, member, nodes)
    ]
    places = _dealt(_by_node(leaving), counts)
    if is_urgent := own in places:
        turns = [places]
    else:
        idle = {node: count for node, count in counts.items() if node not in places}
        turns = [{own: ranks} for ranks in _guessed(generation, nodes, idle, own)]
    is_alone = all(member.node != own for member in generation.members)
    parts: dict[int, list[Part]] = {}
    seats = _seats([turn[own] for turn in turns], spares)
    for turn in turns:
        ranks = turn[own]
        if any(at not in seats for at in range(len(ranks))):
            return {}  # the variables of each depend on the GPUs of all
        gpus = {rank: seats[at].gpu for at, rank in enumerate(ranks)}
        then = replace(job, generation=_with_spares_in_place(generation, turn, gpus))
        for at, rank in enumerate(ranks):
            part = Part(rank, then, is_urgent, is_alone or bool(gpus[rank]), tuple(ranks))
            parts.setdefault(seats[at].worker, []).append(part)
    return parts


def _seats(turns: Sequence[list[int]], spares: Sequence[Process]) -> dict[int, Process]:
    """Return the spare for each position among the ranks of a turn. A spare keeps the ranks that it has rehearsed."""
    positions = {rank: at for ranks in turns for at, rank in enumerate(ranks)}
    seats: dict[int, Process] = {}
    for spare in spares:
        known = (positions[rank] for rank in spare.rehearses if rank in positions)
        if (at := next((at for at in known if at not in seats), None)) is not None:
            seats[at] = spare
    others = [spare for spare in spares if spare not in seats.values()]
    return seats | dict(zip(sorted({*positions.values()} - seats.keys()), others, strict=False))


def _must_move(generation: Generation, member: Member, nodes: Mapping[str, Node]) -> bool:
    if (node := nodes.get(member.node)) is None:
        return False
    gpu = node.gpu(generation.gpu_of(member))
    return node.status is NodeStatus.DRAINING or (gpu is not None and not gpu.is_usable)


def _by_node(members: Iterable[Member]) -> dict[str, list[int]]:
    ranks: dict[str, list[int]] = {}
    for member in members:
        ranks.setdefault(member.node, []).append(member.rank)
    return ranks


def _guessed(
    generation: Generation, nodes: Mapping[str, Node], counts: Mapping[str, int], own: str
) -> list[list[int]]:
    """Return the ranks that the spares on ``own`` rehearse in each turn, while none is known to leave.

    The nodes with spares first share the ranks out, and each then goes on with those of the others. Nodes that health
    checks have marked come first. Rank 0 comes last, since it does the most that a rehearsal may not.
    """
    ranks = _by_node(generation.members)
    marked = {name for name in ranks if name in nodes and nodes[name].failures.is_marked}
    order = sorted(ranks, key=lambda name: (name in counts, name not in marked, -ranks[name][0]))
    turns: list[list[int]] = []
    # The order for each turn describes all ranks, and those of all turns must fit into one frame.
    most = max(1, min(MAX_TURNS, MAX_SCRIPT_RANKS // len(generation.members)))
    for takers in (counts, {own: counts[own]}) if own in counts else ():
        dealt = {rank for turn in turns for rank in turn}
        while len(turns) < most and len(dealt) < len(generation.members):
            left = {name: [rank for rank in ranks[name] if rank not in dealt] for name in order}
            places = _dealt({name: some for name, some in left.items() if some}, takers)
            dealt.update(*places.values())
            turns += [places[own]] if own in places else []
    return turns


def _dealt(ranks: Mapping[str, list[int]], counts: Mapping[str, int]) -> dict[str, list[int]]:
    """Deal the ``ranks`` of some nodes to the nodes that have ``counts`` spares, in one piece where the sizes match."""
    places: dict[str, list[int]] = {}
    rest: list[int] = []
    for name, some in ranks.items():
        fits = (node for node in counts if counts[node] == len(some) and node not in places)
        if node := min(fits, key=lambda node: (node != name, node), default=""):
            places[node] = some
        else:
            rest += some
    for node in sorted(counts.keys() - places.keys()):
        if rest:
            places[node], rest = sorted(rest[: counts[node]]), rest[counts[node] :]
    return places


def _with_spares_in_place(
    generation: Generation, places: Mapping[str, list[int]], gpus: Mapping[int, str]
) -> Generation:
    moved = {rank: node for node, ranks in places.items() for rank in ranks}
    counts: Counter[str] = Counter()
    members = []
    for member in generation.members:
        node = moved.get(member.rank, member.node)
        members.append(replace(member, node=node, local_rank=counts[node]))
        counts[node] += 1
    uuids = tuple(gpus.get(rank, uuid) for rank, uuid in enumerate(generation.gpus_of_ranks))
    return replace(generation, members=tuple(members), spares=(), gpus=uuids)
