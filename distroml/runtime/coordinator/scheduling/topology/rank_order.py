"""Numbers ranks so that those of a domain are adjacent. Pure; used by ``placement``.

A deterministic sum adds the logical shards in their order, so it crosses between two domains wherever two adjacent ranks
lie in different ones. Numbers decide no bit of the result.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import groupby
from operator import attrgetter

from distroml.model.nodes.locations import Location, outermost_first


def in_order(nodes: Iterable[str], locations: Mapping[str, Location]) -> list[str]:
    """Domain after domain, and otherwise as they are."""
    alike: defaultdict[Location, list[str]] = defaultdict(list)
    for node in nodes:
        alike[locations[node]].append(node)
    return [node for location in _by_path(frozenset(alike)) for node in alike[location]]


@lru_cache(maxsize=1)  # jobs that are spread one after the other have the same locations
def _by_path(locations: frozenset[Location]) -> tuple[Location, ...]:
    return tuple(sorted(locations, key=attrgetter(*outermost_first(locations))))


def into_gaps(
    placed: Mapping[int, str], newcomers: Sequence[str], locations: Mapping[str, Location]
) -> list[str]:
    """The node for each rank that is not ``placed``: one that stands with its neighbours, as far as there are such."""
    size = len(placed) + len(newcomers)
    waiting: dict[Location, deque[str]] = {}
    for node in newcomers:
        waiting.setdefault(locations[node], deque()).append(node)
    found: dict[int, str] = {}

    def beside(rank: int) -> Location | None:
        return locations[placed[rank]] if rank in placed else None

    def fill(ranks: Sequence[int], location: Location | None) -> None:
        for rank in ranks:
            if location is not None and rank not in found and waiting.get(location):
                found[rank] = waiting[location].popleft()

    gaps = [list(run) for known, run in groupby(range(size), placed.__contains__) if not known]
    # A gap at the border of two domains can do with either.
    for gap in sorted(gaps, key=lambda gap: beside(gap[0] - 1) != beside(gap[-1] + 1)):
        fill(gap, beside(gap[0] - 1))
        fill(gap[::-1], beside(gap[-1] + 1))
    rest = iter(in_order([node for some in waiting.values() for node in some], locations))
    return [found.get(rank) or next(rest) for gap in gaps for rank in gap]
