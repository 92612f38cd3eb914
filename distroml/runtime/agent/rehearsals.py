"""Which ranks the spares of a script rehearse. Pure.

All agents derive the same answer from the log and the ranks' reports. Ranks that are about to leave come first. The other
spares guess: each of their nodes prepares for the loss of one node with ranks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from distroml.model import Generation, Job, JobStatus, Member, Node, NodeStatus
from distroml.model.layout.script_facts import Handover
from distroml.model.reports import WorkerFact
from distroml.runtime.agent.assignment import Process
from distroml.runtime.control.messages import Join, Rehearse


class Part(NamedTuple):
    """The rank that one spare rehearses."""

    worker: int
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
) -> list[Part]:
    """Return the parts for the ``spares`` on node ``own``. There are none unless all ranks train and have a handover.

    A spare keeps its rank as long as its node has it. One without a part goes on with its last.
    """
    generation = job.generation
    if generation is None or generation.vacated or job.status is not JobStatus.RUNNING:
        return []
    if sorted(handovers) != [member.rank for member in generation.members]:
        return []
    counts = Counter(spare.node for spare in generation.spares)
    leaving = [
        member
        for member in generation.members
        if handovers[member.rank].is_leaving or _must_move(generation, member, nodes)
    ]
    places = _dealt(_by_node(leaving), counts)
    if not (is_urgent := own in places):
        idle = {node: count for node, count in counts.items() if node not in places}
        places = {own: _guessed(generation, nodes, idle, own)}
    ranks = places[own]
    taken = {spare.rank: spare for spare in spares if spare.rehearses and spare.rank in ranks}
    others = (spare for spare in spares if spare not in taken.values())
    taken |= zip([rank for rank in ranks if rank not in taken], others, strict=False)
    if len(taken) < len(ranks):
        return []  # the variables of each depend on the GPUs of all
    gpus = {rank: spare.gpu for rank, spare in taken.items()}
    then = replace(job, generation=_with_spares_in_place(generation, places, gpus))
    is_alone = all(member.node != own for member in generation.members)
    return [
        Part(spare.worker, rank, then, is_urgent, is_alone or bool(spare.gpu), tuple(ranks))
        for rank, spare in sorted(taken.items())
    ]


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
) -> list[int]:
    """Return the ranks that the spares on ``own`` rehearse while none is known to leave.

    Nodes that health checks have marked come first. Rank 0 comes last, since it does the most that a rehearsal may not.
    """
    ranks = _by_node(generation.members)
    marked = {name for name in ranks if name in nodes and nodes[name].failures.is_marked}
    order = sorted(ranks, key=lambda name: (name in counts, name not in marked, -ranks[name][0]))
    left = dict(counts)
    while own in left:  # with more spares than ranks, several guess the same
        places = _dealt({name: ranks[name] for name in order}, left)
        if own in places:
            return places[own]
        left = {node: count for node, count in left.items() if node not in places}
    return []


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
