"""Handles the buffers that each worker updates from its own samples after ``dist.backward``.

They differ between steps, since only the next step merges them. After the last step all ranks take rank 0's, as under DDP.
"""

from __future__ import annotations

from distroml.model.layout.versions import Move
from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.recovery.transfer import send_pieces
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.train_state import StateBlob, TrainState


def names_in(state: TrainState) -> set[str]:
    """Return the serialized names of the buffers that change after ``dist.backward``."""
    places = places_of(state.model)
    return {MODEL_PREFIX + path for path in places.late_buffers} if places else set()


def take_from_first_rank(strategy: Strategy, state: TrainState) -> None:
    """Copy rank 0's values of the buffers that change after ``dist.backward`` to all ranks. All ranks call this.

    Raises:
        CollectiveBroken: a rank is gone.
    """
    places = places_of(state.model)
    if places is None or not places.late_buffers or strategy.rank_context.group.world_size == 1:
        return
    group, late = strategy.rank_context.group, places.late_buffers
    values = {
        path: buffer.value.detach() for path, buffer in late.items() if buffer.value is not None
    }
    moves = [Move(0, 0, rank) for rank in range(1, group.world_size)]
    own = {0: StateBlob(values, {})} if group.rank == 0 else {}
    for blob in send_pieces(group, moves, own).values():
        for path, tensor in blob.tensors.items():
            late[path].table[late[path].name] = tensor.to(strategy.adapter.device, copy=True)
