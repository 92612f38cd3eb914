"""The tensors that a rank holds, under names that are the same on all their holders."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from distroml.model.layout.pieces import COMMON, Layout
from distroml.runtime.checkpoint.format.manifest import VALUES_PREFIX
from distroml.runtime.checkpoint.format.whole_tensors import stored_name
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.health.fingerprint import fingerprints, summary
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.state.train_state import StateBlob


class Held(NamedTuple):
    """A tensor of the state that a rank holds: either a replicated one, or a region of a sharded one."""

    piece: int
    whole_name: str
    name: str
    """The tensor's name in a checkpoint, including its region."""
    tensor: Tensor


@dataclass(frozen=True)
class Handover:
    """How a generation got its state from the survivors of earlier ones. The same on all ranks."""

    copied: Set[tuple[int, int]] = frozenset()
    """The (piece, rank) pairs in which the rank received the piece, so that its copy is not independent evidence."""
    disputed: tuple[tuple[int, ...], ...] = ()
    """The groups of survivors whose copies of a piece differed when one of them dropped it."""


def held_in(blobs: Mapping[int, StateBlob], but_for: str = VALUES_PREFIX) -> Iterator[Held]:
    """Yield the non-empty tensors of each piece in ``blobs``, except those with the name prefix ``but_for``."""
    for piece, blob in blobs.items():
        for name, tensor in blob.tensors.items():
            if tensor.numel() and not name.startswith(but_for):
                region = blob.regions.get(name)
                yield Held(piece, name, stored_name(name, region) if region else name, tensor)


def losing_a_witness(layout: Layout, held: Sequence[Collection[int]]) -> set[int]:
    """Return the state pieces that several ranks hold, and that one of these ranks must drop under ``layout``.

    ``held`` lists the current pieces of each rank.
    """
    counts = Counter(piece for pieces in held for piece in pieces)
    return {
        piece
        for rank, pieces in enumerate(held)
        for piece in pieces
        if piece != COMMON and counts[piece] > 1 and rank not in layout.holders[piece]
    }


def disputed_among(group: RankGroup, own: Mapping[int, StateBlob]) -> tuple[tuple[int, ...], ...]:
    """Compare pieces across ranks, and return the holders of each piece whose copies differ.

    No rank returns before all have called this.
    """
    held = list(held_in(own))
    named: dict[int, dict[str, int]] = {piece: {} for piece in own}
    hashes = fingerprints([entry.tensor for entry in held], group.wait_for)
    for entry, value in zip(held, hashes, strict=True):
        named[entry.piece][entry.name] = value
    own_summaries = {piece: summary(by_name) for piece, by_name in named.items()}
    by_piece: dict[int, dict[int, int]] = {}
    for rank, summaries in enumerate(gather_values(group, own_summaries, dict[int, int])):
        for piece, value in summaries.items():
            by_piece.setdefault(piece, {})[rank] = value
    return tuple(tuple(by_rank) for by_rank in by_piece.values() if len(set(by_rank.values())) > 1)
