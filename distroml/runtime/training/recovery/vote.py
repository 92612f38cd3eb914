"""The vote before an update, which lets pieces change in place.

A failure can leave some ranks before a step and others after it. Pieces of two versions make no state, and a copy of the
older version in each step would cost the memory that sharding saves. So each rank first announces that it has all that its update
needs, and waits until the others have done so:

- A rank that is cut off before it votes rolls back. Then no rank has heard all votes.
- A rank that hears all votes updates in place. Then no rank rolls back.
- A rank that is cut off in between cannot know which it is. It copies its pieces, updates, and has both versions.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.state.initialization.spilled import (
    IN_MEMORY_BYTES,
    spilled,
    split_at,
)
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.tensor_bytes import as_tensor, is_storable


def all_will_update(group: RankGroup) -> bool:
    """Vote. False: this rank is in doubt; it must keep the older version and finish the step all the same."""
    try:
        group.barrier()
    except CollectiveBroken:
        return False
    return True


def copy_of(blob: StateBlob) -> StateBlob:
    """A copy in host memory, which training does not change."""
    tensors = {name: one.detach().to("cpu", copy=True) for name, one in blob.tensors.items()}
    return StateBlob(tensors, copy.deepcopy(blob.values), dict(blob.regions))


@dataclass(frozen=True)
class OnDisk(StateBlob):
    """A piece with tensors that are in a mapped file. Training needs a ``copy_of`` it."""


def spill_copies(pieces: Mapping[int, StateBlob]) -> dict[int, StateBlob]:
    """Copies for a rank in doubt. Most are never used, and in memory they would nearly double what the rank needs."""
    return {piece: _aside(blob, IN_MEMORY_BYTES // len(pieces)) for piece, blob in pieces.items()}


def take_in_memory(
    take: Callable[[Mapping[int, StateBlob]], None], pieces: Mapping[int, StateBlob]
) -> None:
    """Let ``take`` hold the pieces. Those on disk are read only when it has released the newer version, which frees memory."""
    take(pieces)
    if on_disk := {at: one for at, one in pieces.items() if isinstance(one, OnDisk)}:
        take({**pieces, **{at: copy_of(one) for at, one in on_disk.items()}})


def _aside(blob: StateBlob, room_bytes: int) -> StateBlob:
    _, large = split_at(blob.tensors, room_bytes)
    large = {name: one for name, one in large.items() if is_storable(one)}
    if not large:
        return copy_of(blob)
    others = {name: one for name, one in blob.tensors.items() if name not in large}
    rest = copy_of(StateBlob(others, blob.values, blob.regions))
    copies = rest.tensors | {one.name: as_tensor(one) for one in spilled(large).tensors}
    return OnDisk({name: copies[name] for name in blob.tensors}, rest.values, rest.regions)
