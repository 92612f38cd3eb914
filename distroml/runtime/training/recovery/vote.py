"""The vote before an optimizer update, which lets sharded state be updated in place.

A failure can leave some ranks before a step and others after it. Pieces from two steps do not form a valid state, and
copying the older version in every step would cost the memory that sharding saves. So each rank first announces that it
has everything its update needs, and waits until the others have done the same:

- A rank that is disconnected before it votes rolls back. In that case no rank has received all votes.
- A rank that receives all votes updates in place. In that case no rank rolls back.
- A rank that is disconnected in between is *in doubt*. It copies its pieces and then updates, so it has both versions.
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
    """Vote for the update, and return whether the votes of all ranks have arrived.

    If they have not, this rank is in doubt. It must keep a copy of its state and still finish the step.
    """
    try:
        group.barrier()
    except CollectiveBroken:
        return False
    return True


def copy_of(blob: StateBlob) -> StateBlob:
    """Return an independent copy of ``blob`` in host memory."""
    tensors = {name: tensor.detach().to("cpu", copy=True) for name, tensor in blob.tensors.items()}
    return StateBlob(tensors, copy.deepcopy(blob.values), dict(blob.regions))


@dataclass(frozen=True)
class OnDisk(StateBlob):
    """A piece with tensors in a memory-mapped file. Pass it to ``copy_of`` before training on it."""


def spill_copies(pieces: Mapping[int, StateBlob]) -> dict[int, StateBlob]:
    """Copy this rank's state pieces after an interrupted vote, spilling large tensors to disk.

    Most such copies are never used, and in memory they would nearly double the rank's footprint.
    """
    return {
        piece: _spill_copy(blob, IN_MEMORY_BYTES // len(pieces)) for piece, blob in pieces.items()
    }


def take_in_memory(
    take: Callable[[Mapping[int, StateBlob]], None], pieces: Mapping[int, StateBlob]
) -> None:
    """Pass ``pieces`` to ``take``, then pass them again with the spilled ones loaded into memory.

    The first call releases the newer version of the state, which frees the memory for loading.
    """
    take(pieces)
    if on_disk := {at: blob for at, blob in pieces.items() if isinstance(blob, OnDisk)}:
        take({**pieces, **{at: copy_of(blob) for at, blob in on_disk.items()}})


def _spill_copy(blob: StateBlob, room_bytes: int) -> StateBlob:
    """Copy ``blob``, spilling to disk the tensors that do not fit into ``room_bytes``."""
    _, large = split_at(blob.tensors, room_bytes)
    large = {name: tensor for name, tensor in large.items() if is_storable(tensor)}
    if not large:
        return copy_of(blob)
    others = {name: tensor for name, tensor in blob.tensors.items() if name not in large}
    rest = copy_of(StateBlob(others, blob.values, blob.regions))
    copies = rest.tensors | {tensor.name: as_tensor(tensor) for tensor in spilled(large).tensors}
    return OnDisk({name: copies[name] for name in blob.tensors}, rest.values, rest.regions)
