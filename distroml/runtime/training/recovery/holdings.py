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
    """A tensor of the common part, or a piece's region of one."""

    piece: int
    whole_name: str
    name: str
    """As a checkpoint stores it, with the region."""
    tensor: Tensor


@dataclass(frozen=True)
class Handover:
    """How a generation got its state from the survivors of earlier ones. The same on all ranks."""

    copied: Set[tuple[int, int]] = frozenset()
    """Each piece with a rank that got it from another one, and so is no witness for it."""
    disputed: tuple[tuple[int, ...], ...] = ()
    """The survivors that had different bits of a piece which one of them has given up."""


def held_in(blobs: Mapping[int, StateBlob], but_for: str = VALUES_PREFIX) -> Iterator[Held]:
    """The tensors of ``blobs``, which are by piece, without empty ones and those whose names begin with ``but_for``."""
    for piece, blob in blobs.items():
        for name, tensor in blob.tensors.items():
            if tensor.numel() and not name.startswith(but_for):
                region = blob.regions.get(name)
                yield Held(piece, name, stored_name(name, region) if region else name, tensor)


def losing_a_witness(layout: Layout, held: Sequence[Collection[int]]) -> set[int]:
    """The pieces that several ranks have, of which one is not their holder in ``layout``."""
    counts = Counter(piece for pieces in held for piece in pieces)
    return {
        piece
        for rank, pieces in enumerate(held)
        for piece in pieces
        if piece != COMMON and counts[piece] > 1 and rank not in layout.holders[piece]
    }


def disputed_among(group: RankGroup, own: Mapping[int, StateBlob]) -> tuple[tuple[int, ...], ...]:
    """Compare pieces, and return the ranks of each one whose bits differ. No rank returns before all have called it."""
    held = list(held_in(own))
    named: dict[int, dict[str, int]] = {piece: {} for piece in own}
    found = fingerprints([one.tensor for one in held], group.wait_for)
    for one, value in zip(held, found, strict=True):
        named[one.piece][one.name] = value
    mine = {piece: summary(one) for piece, one in named.items()}
    by_piece: dict[int, dict[int, int]] = {}
    for rank, theirs in enumerate(gather_values(group, mine, dict[int, int])):
        for piece, value in theirs.items():
            by_piece.setdefault(piece, {})[rank] = value
    return tuple(tuple(one) for one in by_piece.values() if len(set(one.values())) > 1)
