"""The spares of a script: how many it gets, where they wait, and which ranks they take. Pure.

Rehearsals take long, so these spares stay together, and outlast the generations that do not use them.
The agents choose whom they rehearse (``agent.rehearsals``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence, Set
from typing import Final

from msgspec.structs import replace

from distroml.model import Job, JobStatus, Member
from distroml.model.layout.script_facts import Readiness, SpareFact
from distroml.model.reports import WorkerFact
from distroml.runtime.coordinator.decisions import Turn
from distroml.runtime.coordinator.gpu_allocation.pools import need_of
from distroml.runtime.coordinator.lifecycle.planned.successors import to_rehearse
from distroml.runtime.coordinator.scheduling.placement import Placement, place_gpu_spares
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.wishes import topology_request_of

MAX_IDLE_SPARES: Final = 2048
"""The most idle slots of a ``distroml-run`` that get a spare, so that its generation fits into one log entry."""


def wanted(turn: Turn, job: Job, allowed: int) -> int:
    """Return how many spares a script should have, of which it has asked for ``allowed`` within its quota.

    Under ``distroml-run``, every idle slot gets one. Ranks that must move get one each beyond the quota, as an adapter's do.
    """
    if turn.settings.whole_nodes and job.spec.standby:
        return min(sum(view.node.slots for view in turn.survey.views.values()), MAX_IDLE_SPARES)
    return max(allowed, len(to_rehearse(turn, job)))


def completed(
    turn: Turn,
    job: Job,
    hosts: Mapping[str, Host],
    retained: Sequence[Member],
    retained_gpus: Sequence[str],
    count: int,
) -> tuple[tuple[Member, ...], tuple[str, ...]]:
    """Return up to ``count`` spares and their GPUs, adding to ``retained`` on as few ``hosts`` as possible.

    A rank that leaves only its GPU stays on its node. Otherwise, nodes without ranks come first: they outlive those
    with ranks, and a newcomer there changes nothing that the other scripts have read.
    """
    assert job.generation is not None  # only running jobs get spares
    members, spares, gpus = job.generation.members, list(retained), list(retained_gpus)
    with_ranks, with_spares = ({place.node for place in some} for some in (members, retained))
    with_going = {member.node for member in to_rehearse(turn, job)}

    def order(host: Host) -> tuple[bool, bool, bool, int, str]:
        node = host.node
        return node not in with_going, node in with_ranks, node not in with_spares, -host.free, node

    for host in sorted((host for host in hosts.values() if host.free > 0), key=order):
        if len(spares) >= count:
            break
        more, more_gpus = place_gpu_spares(
            count - len(spares),
            len(members) + len(spares),
            {host.node: host},
            need_of(job),
            topology_request_of(job.spec),
            turn.survey.locations_of([*members, *spares]),
        )
        spares += more
        gpus += more_gpus
    return tuple(spares), tuple(gpus)


def worth(spare: SpareFact | None, held: Set[int]) -> tuple[bool, bool, int]:
    """Return a key by which the best spare for a recovery is the largest, given the ranks that survivors hold.

    Among those that are not warm, the one whose turn comes earliest is furthest.
    """
    turns = enumerate(spare.by_rank.items() if spare else ())
    useful = {turn: readiness for turn, (rank, readiness) in turns if rank not in held}
    return bool(useful), Readiness.WARM in useful.values(), -min(useful, default=0)


def as_rehearsed(placement: Placement, prepared: Sequence[tuple[str, WorkerFact]]) -> Placement:
    """Exchange the numbers of the new ranks so that each is the one that its spare has rehearsed, if all can be."""
    numbers: dict[int, int] = {}
    left = set(placement.joining)
    for rank in placement.joining:
        place = placement.members[rank].node, placement.gpus[rank] if placement.gpus else ""
        rehearsed = (
            number
            for node, fact in prepared
            if fact.spare and (node, fact.gpu) == place
            for number in left.intersection(fact.spare.by_rank)
        )
        if (number := min(rehearsed, default=None)) is None:
            return placement
        numbers[rank] = number
        left.remove(number)
    return placement.numbered(numbers)


def with_unused(job: Job, placement: Placement) -> Placement:
    """Add the failed generation's spares that get no rank. Those that have lost their slots are removed once it trains."""
    if job.generation is None or job.status is not JobStatus.RECOVERING:
        return placement
    taken = Counter(placement.members[rank].node for rank in placement.joining)
    spares: list[Member] = []
    gpus: list[str] = []
    for spare in job.generation.spares:
        gpu = job.generation.gpu_of(spare)
        if gpu in placement.gpus if gpu else taken[spare.node] > 0:
            taken[spare.node] -= 1
        else:
            spares.append(replace(spare, rank=len(placement.members) + len(spares)))
            gpus.append(gpu)
    return placement.with_spares(tuple(spares), gpus if placement.gpus else ())
