"""From what each rank holds to the step that all resume from, and the pieces that must travel for it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec import Struct

from distroml.model.layout.pieces import COMMON, Layout


class Holding(Struct, frozen=True):
    """What one rank contributes to a generation."""

    pieces: dict[int, list[int]] = {}
    """By the step that they are of; ``COMMON`` may be among them."""
    generation: int = 0
    """The newest one that it began with the others."""
    began_step: int = 0
    """Where that resumed from."""


class Move(NamedTuple):
    """One piece that one rank sends to another."""

    piece: int
    source: int
    target: int


class Version(NamedTuple):
    """A step of which the ranks together have everything."""

    step: int
    held: list[list[int]]
    """What each rank has of it."""


def newest_whole(holdings: Sequence[Holding], pieces: int, least_step: int = 0) -> Version | None:
    """The newest version of which the common part and all ``pieces`` have a holder; None: none from ``least_step`` on.

    A rank that missed the newest generation may have steps that the others have since done again, and not always to the same
    bits. Those do not count.
    """
    newest = max(holdings, key=lambda one: one.generation)
    needed = {COMMON, *range(pieces)}
    for step in sorted({step for one in holdings for step in one.pieces}, reverse=True):
        held = [
            one.pieces.get(step, [])
            if one.generation == newest.generation or step <= newest.began_step
            else []
            for one in holdings
        ]
        if step >= least_step and not needed.difference(*held):
            return Version(step, held)
    return None


def moves_to(layout: Layout, held: Sequence[Collection[int]]) -> list[Move]:
    """What ranks that have ``held`` send each other so that each has its pieces of ``layout``.

    A piece comes from the same node if it can, else from the rank that has least to send.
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
