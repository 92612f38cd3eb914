"""Numbers ranks so that those of a domain are adjacent. Pure; used by ``placement``.

A deterministic sum adds the logical shards in their order, so it crosses between two domains wherever two adjacent ranks
lie in different ones. Numbers decide no bit of the result.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import groupby

from distroml.model.nodes.locations import Location, paths_of


def in_order(nodes: Sequence[str], locations: Mapping[str, Location]) -> list[str]:
    """Domain after domain, and otherwise as they are."""
    paths = paths_of({locations[node] for node in nodes})
    places = {
        location: place for place, location in enumerate(sorted(paths, key=paths.__getitem__))
    }
    return sorted(nodes, key={node: places[locations[node]] for node in nodes}.__getitem__)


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
