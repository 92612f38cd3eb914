"""What the coordinator knows of a state in pieces: which ranks can be spared, and which had better share a node.

Pure. It follows from a generation's members and owners by the function that its ranks use themselves, so nothing has to be reported.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence

from msgspec import Struct

from distroml.model import Generation, Member
from distroml.model.layout.mesh import mesh_of
from distroml.model.layout.placement import has_pieces, layout_in
from distroml.spec import JobSpec


def hold_all_pieces(spec: JobSpec, generation: Generation, some: Iterable[Member]) -> bool:
    """Whether ``some`` of the members of a generation that trains have each piece between them."""
    return not layout_in(spec, generation).missing_from({one.rank for one in some})


def copies_of(spec: JobSpec) -> int:
    """How many nodes a job that is packed takes at least, so that its pieces survive the loss of one."""
    return spec.distributed.copies if has_pieces(spec) else 1


class Affinity(Struct, frozen=True):
    """Consecutive ranks that exchange something in each layer, and are faster on one node."""

    group_sizes: tuple[int, ...]
    """The most desirable first."""
    workers: int
    """With fewer ranks than this the groups are others."""
    copies: int


def affinity_of(spec: JobSpec) -> Affinity | None:
    """The slices of a layer belong together, and with them its shards if there is capacity."""
    if not has_pieces(spec) or spec.distributed.kind == "zero":
        return None
    mesh = mesh_of(spec)
    sizes = sorted({mesh.shard * mesh.tensor, mesh.tensor} - {1}, reverse=True)
    return (
        Affinity(tuple(sizes), spec.resources.workers, spec.distributed.copies) if sizes else None
    )


class Limits(Struct, frozen=True):
    """For a job that is spread."""

    domains: Mapping[str, Hashable]
    """Of each node."""
    ranks: Mapping[Hashable, int]
    """The most that each domain may have."""


def grouped(
    affinity: Affinity,
    nodes: Sequence[str],
    joining: Collection[int],
    slots: Mapping[str, int],
    limits: Limits | None = None,
) -> Sequence[str]:
    """The node of each rank, with newcomers moved to their groups if that fits and leaves enough nodes for the copies.

    Args:
        nodes: of each rank, as they were spread.
        slots: that the job may have on each node which takes newcomers, those of its other ranks included.
    """
    if len(nodes) != affinity.workers:
        return nodes
    staying = {rank: node for rank, node in enumerate(nodes) if rank not in joining}
    for size in affinity.group_sizes:
        groups = [range(first, first + size) for first in range(0, len(nodes), size)]
        found = _filled(groups, staying, slots, limits)
        if found and len(set(found)) >= min(affinity.copies, len(set(nodes))):
            return found
    return nodes


def _filled(
    groups: list[range], staying: Mapping[int, str], slots: Mapping[str, int], limits: Limits | None
) -> list[str] | None:
    """Complete the groups that have a node, then spread the others without splitting them; None if one does not fit."""
    placed, taken = dict(staying), Counter(staying.values())
    left = Counter(limits.ranks if limits else {})
    left.subtract(limits.domains[node] for node in staying.values() if limits)
    for group in sorted(groups, key=staying.keys().isdisjoint):
        missing = [rank for rank in group if rank not in staying]
        if not missing:
            continue
        wanted = {staying[rank] for rank in group if rank in staying} or slots.keys()
        roomy = [node for node in wanted if slots.get(node, 0) - taken[node] >= len(missing)]
        if limits:
            roomy = [node for node in roomy if left[limits.domains[node]] >= len(missing)]
        if not roomy:
            return None
        node = min(roomy, key=lambda one: (taken[one], -slots[one], one))
        placed |= dict.fromkeys(missing, node)
        taken[node] += len(missing)
        if limits:
            left[limits.domains[node]] -= len(missing)
    return [placed[rank] for rank in sorted(placed)]
