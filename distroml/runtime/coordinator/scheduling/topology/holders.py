"""Placement rules for sharded state: which ranks are dispensable, and which should share a node.

Pure. The layout is derived from a generation's members and owners with the same function that ranks use, so nothing has
to be reported.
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
    """Return whether the members ``some`` of a training generation together hold every shard of the state."""
    return not layout_in(spec, generation).missing_from({member.rank for member in some})


def copies_of(spec: JobSpec) -> int:
    """Return the fewest nodes that a packed job needs to keep the copies of each state shard apart."""
    return spec.distributed.copies if has_pieces(spec) else 1


class Affinity(Struct, frozen=True):
    """Groups of consecutive ranks that communicate in every layer, and so should share a node."""

    group_sizes: tuple[int, ...]
    """The group sizes to try, in order of preference."""
    workers: int
    """The job's full size; the groups do not apply with fewer ranks."""
    copies: int


def affinity_of(spec: JobSpec) -> Affinity | None:
    """Return a job's node affinity: tensor-parallel groups, with their shard groups if they fit."""
    if not has_pieces(spec) or spec.distributed.kind == "zero":
        return None
    mesh = mesh_of(spec)
    sizes = sorted({mesh.shard * mesh.tensor, mesh.tensor} - {1}, reverse=True)
    return (
        Affinity(tuple(sizes), spec.resources.workers, spec.distributed.copies) if sizes else None
    )


class Limits(Struct, frozen=True):
    """The per-domain rank limits of a job that is spread."""

    domains: Mapping[str, Hashable]
    """The domain of each node."""
    ranks: Mapping[Hashable, int]
    """The most ranks that each domain may have."""


def grouped(
    affinity: Affinity,
    nodes: Sequence[str],
    joining: Collection[int],
    slots: Mapping[str, int],
    limits: Limits | None = None,
) -> Sequence[str]:
    """Return each rank's node, with new ranks moved so that affinity groups share nodes.

    ``nodes`` is returned unchanged if that does not fit, or would leave too few nodes for the state's copies.

    Args:
        nodes: each rank's node before grouping.
        slots: the slots that the job may use on each open node, including its existing ranks'.
    """
    if len(nodes) != affinity.workers:
        return nodes
    staying = {rank: node for rank, node in enumerate(nodes) if rank not in joining}
    for size in affinity.group_sizes:
        groups = [range(first, first + size) for first in range(0, len(nodes), size)]
        regrouped = _filled(groups, staying, slots, limits)
        if regrouped and len(set(regrouped)) >= min(affinity.copies, len(set(nodes))):
            return regrouped
    return nodes


def _filled(
    groups: list[range], staying: Mapping[int, str], slots: Mapping[str, int], limits: Limits | None
) -> list[str] | None:
    """Return each rank's node with the new ranks of each group placed together; None if one does not fit.

    Groups with ranks in ``staying`` are completed on those ranks' nodes. The other groups are spread over the nodes.
    """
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
        node = min(roomy, key=lambda name: (taken[name], -slots[name], name))
        placed |= dict.fromkeys(missing, node)
        taken[node] += len(missing)
        if limits:
            left[limits.domains[node]] -= len(missing)
    return [placed[rank] for rank in sorted(placed)]
