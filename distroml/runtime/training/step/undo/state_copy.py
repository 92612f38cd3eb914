"""Copies a whole training state, for the few steps that may be rolled back after they have changed parameters."""

from __future__ import annotations

from typing import Protocol

from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.step.undo.log import Restore


class Serializer(Protocol):
    """Converts a state to a blob and back. An adapter covers the whole state, and a strategy its common part."""

    def serialize_state(self, state: TrainState) -> StateBlob: ...

    def restore_state(self, state: TrainState, blob: StateBlob) -> TrainState: ...


def copy_state(serializer: Serializer, state: TrainState) -> Restore:
    """Copy the weights, the optimizers and the rest of ``state``, and return a function that restores them."""
    blob = serializer.serialize_state(state)
    copy = StateBlob({name: tensor.clone() for name, tensor in blob.tensors.items()}, blob.values)
    return lambda: state.become(serializer.restore_state(state, copy))
