"""Finds the newest complete version of a sharded state, and the transfers that redistribute it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec import Struct

from distroml.model.layout.pieces import COMMON, Layout


class Holding(Struct, frozen=True):
    """The pieces of a sharded state that one rank has in memory at the start of a generation."""

    pieces: dict[int, list[int]] = {}
    """The piece numbers for each step, which may include ``COMMON``."""
    generation: int = 0
    """The last generation in which the rank completed a recovery, or 0."""
    began_step: int = 0
    """The step from which ``generation`` resumed."""


class Move(NamedTuple):
    """A transfer of one piece from one rank to another."""

    piece: int
    source: int
    target: int


class Version(NamedTuple):
    """A step whose complete state the ranks hold between them."""

    step: int
    held: list[list[int]]
    """The pieces of the step that each rank has, in rank order."""


def newest_whole(holdings: Sequence[Holding], pieces: int, least_step: int = 0) -> Version | None:
    """Return the newest step for which the ranks together hold the complete sharded state. A complete state is the
    common part and all of the ``pieces`` numbered pieces.

    Return None if there is none at ``least_step`` or later. A rank that missed the newest generation may hold steps
    that the others have since recomputed, possibly with different bits. Those steps are ignored.
    """
    newest = max(holdings, key=lambda holding: holding.generation)
    needed = {COMMON, *range(pieces)}
    for step in sorted({step for holding in holdings for step in holding.pieces}, reverse=True):
        held = [
            holding.pieces.get(step, [])
            if holding.generation == newest.generation or step <= newest.began_step
            else []
            for holding in holdings
        ]
        if step >= least_step and not needed.difference(*held):
            return Version(step, held)
    return None


def moves_to(layout: Layout, held: Sequence[Collection[int]]) -> list[Move]:
    """Return the transfers that give each rank its pieces of ``layout``, given the pieces already ``held``.

    A source on the target's node is preferred, and then the one with the fewest pieces to send.
    """
    sources: dict[int, list[int]] = defaultdict(list)
    for rank, pieces in enumerate(held):
        for piece in pieces:
            sources[piece].append(rank)
    sent: Counter[int] = Counter()
    moves = []
    for piece, holders in enumerate(layout.holders):
        for target in holders:
            if piece not in held[target]:
                node = layout.nodes[target]
                *_, source = min((layout.nodes[r] != node, sent[r], r) for r in sources[piece])
                sent[source] += 1
                moves.append(Move(piece, source, target))
    return moves
