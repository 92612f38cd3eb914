"""``Layout``: the ranks of one generation that hold each piece of the state.

A state is a common part, which all ranks have, and pieces, which few have. A job's pieces are numbered from 0 and stay the
same on any number of ranks; only their holders change.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass
from typing import Final

from distroml.model.nodes.locations import Location, dividing_tiers, domain_text, domains_of

COMMON: Final = -1
"""The piece number that denotes the common part of the state, which all ranks have."""


@dataclass(frozen=True)
class Layout:
    """The assignment of the pieces of a sharded training state to the ranks of one generation."""

    nodes: tuple[str, ...]
    """The node of each rank."""
    holders: tuple[tuple[int, ...], ...] = ()
    """The ranks that hold each piece. The first is its owner, which saves it."""
    locations: tuple[Location, ...] = ()
    """The location of each rank, or empty if all are identical."""

    def held_by(self, rank: int) -> list[int]:
        """Return the numbers of the pieces of sharded state that a rank holds, in order."""
        return [piece for piece, ranks in enumerate(self.holders) if rank in ranks]

    def owned_by(self, rank: int) -> list[int]:
        """Return the pieces of sharded state that a rank writes to checkpoints."""
        return [piece for piece, ranks in enumerate(self.holders) if ranks[0] == rank]

    def missing_from(self, ranks: Set[int]) -> list[int]:
        """Return the pieces of sharded state that none of ``ranks`` holds."""
        return [piece for piece, holders in enumerate(self.holders) if ranks.isdisjoint(holders)]

    def warning(self, *, saves: bool) -> str:
        """Return a warning if one failed worker, node or domain would lose part of the sharded state, or "".

        ``saves`` is whether the job writes checkpoints, which limits the loss.
        """
        cost = "the steps since the last checkpoint" if saves else "all steps"
        if len(self.nodes) > 1 and any(len(ranks) == 1 for ranks in self.holders):
            return f"pieces of its state have no copy: the loss of a worker can cost {cost}"
        for owner, *others in self.holders:
            node = self.nodes[owner]
            if others and all(self.nodes[rank] == node for rank in others):
                return f"pieces of its state have all copies on node {node}: its loss costs {cost}"
        for tier in reversed(dividing_tiers(self.locations)):
            for ranks in self.holders:
                domain, *more = domains_of((self.locations[rank] for rank in ranks), tier)
                if not more:
                    where = domain_text(domain, tier)
                    return f"pieces of its state have all copies in {where}: its loss costs {cost}"
        return ""
