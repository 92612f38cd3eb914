"""``Layout``: the ranks of one generation that hold each piece of the state.

A state is a common part, which all ranks have, and pieces, which few have. A job's pieces are numbered from 0 and stay the
same on any number of ranks; only their holders change.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

COMMON: Final = -1
"""Stands for the common part where it is listed among pieces."""


@dataclass(frozen=True)
class Layout:
    """Where the pieces are."""

    nodes: tuple[str, ...]
    """The node of each rank."""
    holders: tuple[tuple[int, ...], ...] = ()
    """The ranks that hold each piece. The first is its owner, which saves it."""

    def held_by(self, rank: int) -> list[int]:
        """The pieces of a rank, in order."""
        return [piece for piece, ranks in enumerate(self.holders) if rank in ranks]

    def owned_by(self, rank: int) -> list[int]:
        """Those of them that it owns."""
        return [piece for piece, ranks in enumerate(self.holders) if ranks[0] == rank]
