"""Rank numbering that keeps the ranks of a zone, rack or switch adjacent. Pure; used by ``placement``.

A deterministic sum adds the logical shards in order, so data crosses between domains wherever adjacent ranks are in
different ones. The numbering does not affect the result.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import groupby
from operator import attrgetter

from distroml.model.nodes.locations import Location, outermost_first


def in_order(nodes: Iterable[str], locations: Mapping[str, Location]) -> list[str]:
    """Sort nodes by domain, preserving their order within each location."""
    by_location: defaultdict[Location, list[str]] = defaultdict(list)
    for node in nodes:
        by_location[locations[node]].append(node)
    return [node for location in _by_path(frozenset(by_location)) for node in by_location[location]]


@lru_cache(maxsize=1)  # jobs that are spread one after the other have the same locations
def _by_path(locations: frozenset[Location]) -> tuple[Location, ...]:
    return tuple(sorted(locations, key=attrgetter(*outermost_first(locations))))


def into_gaps(
    placed: Mapping[int, str], newcomers: Sequence[str], locations: Mapping[str, Location]
) -> list[str]:
    """Assign ``newcomers`` to the ranks missing from ``placed``, matching their neighbors' locations.

    Return the node of each missing rank, in rank order.
    """
    size = len(placed) + len(newcomers)
    waiting: dict[Location, deque[str]] = {}
    for node in newcomers:
        waiting.setdefault(locations[node], deque()).append(node)
    assigned: dict[int, str] = {}

    def beside(rank: int) -> Location | None:
        return locations[placed[rank]] if rank in placed else None

    def fill(ranks: Sequence[int], location: Location | None) -> None:
        for rank in ranks:
            if location is not None and rank not in assigned and waiting.get(location):
                assigned[rank] = waiting[location].popleft()

    gaps = [list(run) for known, run in groupby(range(size), placed.__contains__) if not known]
    # A gap at the border of two domains can do with either.
    for gap in sorted(gaps, key=lambda gap: beside(gap[0] - 1) != beside(gap[-1] + 1)):
        fill(gap, beside(gap[0] - 1))
        fill(gap[::-1], beside(gap[-1] + 1))
    rest = iter(in_order([node for some in waiting.values() for node in some], locations))
    return [assigned.get(rank) or next(rest) for gap in gaps for rank in gap]
