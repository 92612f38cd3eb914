"""Assignment of logical shards to ranks, moving as few shards as possible between nodes.

Pure; used by ``forming``. A shard reads the same files in every epoch, which its node has in its cache, and its rank may
hold a piece of the state for it. So shards are dealt to nodes first, and then to the processes of each node.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import TypeVar

from msgspec import Struct

from distroml.model import Generation
from distroml.model.jobs.owners import owners_in_order
from distroml.model.layout.mesh import mesh_of
from distroml.model.nodes.locations import TIERS, Location, by_rank
from distroml.runtime.coordinator.scheduling.pending_reason import counted
from distroml.runtime.coordinator.scheduling.placement import Placement
from distroml.runtime.coordinator.scheduling.topology.holders import affinity_of
from distroml.spec import JobSpec

_Holder = TypeVar("_Holder", str, int)


class Ownership(Struct, frozen=True):
    """A placement with the owner rank of each logical shard; the fields match ``Generation``."""

    placement: Placement
    owners: tuple[int, ...] = ()
    homes: tuple[tuple[int, str], ...] = ()
    reason: str = ""
    """A user-facing summary of the shards that moved."""


def deals_in_order(spec: JobSpec) -> bool:
    """Return whether a job's logical shards must always be assigned to ranks in order.

    A script divides its data by itself. The stages of a pipeline and the slices of a layer exchange something in each
    pass, and have to be neighbours.
    """
    if spec.script is not None:
        return True
    mesh = mesh_of(spec)
    return spec.distributed.kind in ("pipeline", "tensor") or mesh.pipeline * mesh.tensor > 1


def ownership(
    spec: JobSpec,
    before: Generation | None,
    placement: Placement,
    *,
    planned: bool,
    locations: Mapping[str, Location] | None = None,
) -> Ownership:
    """Assign logical shards for the generation after ``before``, renumbering new ranks if that helps.

    While a job has all its workers, rank r has shard r, and user code may rely on that. New ranks then take the numbers
    of the shards that their nodes had.
    """
    if before is None or deals_in_order(spec):
        return Ownership(placement)
    count, size = spec.resources.workers, len(placement.members)
    old_owners = before.owners_of(count)
    if size == count and not planned:
        placement = _renumbered(spec, placement, _deal(count, before, placement), locations or {})
    if size == count and old_owners == tuple(range(count)):
        return Ownership(placement)
    owners = _deal(count, before, placement)
    old_nodes = [before.members[rank].node for rank in old_owners]
    new_nodes = [placement.members[rank].node for rank in owners]
    home = dict(enumerate(old_nodes)) | dict(before.homes)
    homes = tuple((shard, node) for shard, node in home.items() if node != new_nodes[shard])
    moved = sum(old != new for old, new in zip(old_nodes, new_nodes, strict=True))
    return Ownership(
        placement,
        owners if owners != owners_in_order(count, size) else (),
        homes if size < count else (),
        f"{counted(moved, 'logical shard')} moved to another node" if moved else "",
    )


def _deal(count: int, before: Generation, placement: Placement) -> tuple[int, ...]:
    """Return the owner rank of each shard, leaving shards on their nodes and processes if possible."""
    old_owners, heirs = before.owners_of(count), _successors(before, placement)
    ranks_of: dict[str, list[int]] = {}
    for member in placement.members:
        ranks_of.setdefault(member.node, []).append(member.rank)
    surviving = {old for old, new in heirs.items() if new not in placement.joining}
    kept = {shard for shard in range(count) if old_owners[shard] in surviving}
    sizes = {node: len(ranks) for node, ranks in ranks_of.items()}
    old_nodes = [before.members[rank].node for rank in old_owners]
    wishes = _wishes(old_nodes, dict(before.homes), kept, sizes)
    owners = [0] * count
    for node, shards in _share_out(range(count), sizes, wishes).items():
        staying = [
            (shard, heirs[old_owners[shard]]) for shard in shards if old_owners[shard] in heirs
        ]
        staying.sort(key=lambda wish: (wish[0] not in kept, wish[0] != wish[1]))
        shares = _share_out(shards, dict.fromkeys(ranks_of[node], 1), staying)
        for rank, share in shares.items():
            for shard in share:
                owners[shard] = rank
    return tuple(owners)


def _successors(before: Generation, placement: Placement) -> dict[int, int]:
    """Map ranks of ``before`` to the new rank of their process, or of its replacement on that node."""
    nodes = {member.rank: member.node for member in before.members}
    former = dict(placement.renumbered)
    heirs: dict[int, int] = {}
    for member in sorted(placement.members, key=lambda member: member.rank in placement.joining):
        rank = former.get(member.rank, member.rank)
        if nodes.get(rank) == member.node:
            heirs.setdefault(rank, member.rank)
    return heirs


def _wishes(
    was: Sequence[str], homes: Mapping[int, str], kept: set[int], sizes: Mapping[str, int]
) -> list[tuple[int, str]]:
    """Return (logical shard, node) preferences in priority order: current nodes first, then original ones.

    Args:
        was: the node of each shard in the previous generation.
        homes: the original node of each shard that has moved.
        kept: the shards whose processes survive.
        sizes: the number of ranks on each node in the new generation.
    """
    share = len(was) // sum(sizes.values())
    room = Counter({node: size * share for node, size in sizes.items()})
    room.subtract(was)
    awaited = set()
    for shard, node in homes.items():
        if room[node] > 0:
            room[node] -= 1
            awaited.add(shard)
    order = sorted(
        range(len(was)), key=lambda shard: (shard in awaited, shard in homes, shard not in kept)
    )
    return [*((shard, was[shard]) for shard in order), *homes.items()]


def _share_out(
    shards: Sequence[int], sizes: Mapping[_Holder, int], wishes: Iterable[tuple[int, _Holder]]
) -> dict[_Holder, list[int]]:
    """Distribute shards among holders with ``sizes`` ranks, so that ranks differ by at most one shard.

    ``wishes`` are (shard, holder) preferences, granted in order while there is capacity. This grants as many as
    possible: each holder's minimum must be filled anyway, and the remainder is common to all.
    """
    share, left_over = divmod(len(shards), sum(sizes.values()))
    dealt: dict[_Holder, list[int]] = {holder: [] for holder in sizes}
    waiting = set(shards)
    for shard, holder in wishes:
        if shard not in waiting or holder not in sizes:
            continue
        beyond = len(dealt[holder]) - share * sizes[holder]
        if beyond < 0 or (left_over and beyond < sizes[holder]):
            left_over -= beyond >= 0
            dealt[holder].append(shard)
            waiting.remove(shard)
    counts = {holder: max(len(dealt[holder]), share * size) for holder, size in sizes.items()}
    heap = [(counts[holder] / size, holder) for holder, size in sizes.items()]
    heapq.heapify(heap)
    for _ in range(left_over):
        holder = heap[0][1]
        counts[holder] += 1
        heapq.heapreplace(heap, (counts[holder] / sizes[holder], holder))
    # Assign consecutive runs, ordered by the holders' own shards, so that an ordered sum needs few hops.
    rest = iter(sorted(waiting))
    for holder in sorted(dealt, key=lambda key: min(dealt[key], default=shards[-1] + 1)):
        dealt[holder] += [next(rest) for _ in range(counts[holder] - len(dealt[holder]))]
    return {holder: sorted(some) for holder, some in dealt.items()}


def _renumbered(
    spec: JobSpec, placement: Placement, owners: Sequence[int], locations: Mapping[str, Location]
) -> Placement:
    """Renumber joining ranks to match the logical shards that they own, where those numbers are free.

    The placement is returned unchanged if renumbering would scatter the ranks of a node or domain.
    """
    joining = set(placement.joining)
    numbers = {rank: shard for shard, rank in enumerate(owners) if {rank, shard} <= joining}
    others, free = joining - numbers.keys(), joining - set(numbers.values())
    numbers |= zip(sorted(others), sorted(free), strict=True)
    renumbered = placement.numbered(numbers)
    scatters = zip(
        _scatter(spec, [member.node for member in renumbered.members], locations),
        _scatter(spec, [member.node for member in placement.members], locations),
        strict=True,
    )
    if any(new > old for new, old in scatters):
        return placement
    return renumbered


def _scatter(spec: JobSpec, nodes: Sequence[str], locations: Mapping[str, Location]) -> list[int]:
    """Measure how scattered ranks are: their runs per node and domain, and the nodes per mesh group."""
    affinity = affinity_of(spec)
    sizes = affinity.group_sizes if affinity else ()
    spread = (len({(rank // size, node) for rank, node in enumerate(nodes)}) for size in sizes)
    ranks = by_rank(locations, nodes)
    runs = [nodes, *([location.domain(tier) for location in ranks] for tier in TIERS)]
    return [*(sum(1 for _ in groupby(sequence)) for sequence in runs), *spread]
