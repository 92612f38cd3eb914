"""The format in which trained weights and optimizer state are stored and sent."""

from __future__ import annotations

from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.training.state.values.stateful import parameters_of


class Trained(NamedTuple):
    """The weights at the start of a step, and the state of their optimizers."""

    weights: dict[str, Tensor]
    optimizers: bytes
    """The pickled optimizer state dicts, in which each tensor is an index into ``slots``."""
    slots: list[Tensor]
    updated: dict[str, Tensor] | None = None
    """The weights after the step's update. If they are set, ``slots`` are from after the update too."""
    why_copied: str | None = None
    """The sender's ``Keeper.why_copied``, so that a new process need not test again whether copies are needed."""

    @classmethod
    def of(cls, weights: dict[str, Tensor], states: list[dict[str, Any]]) -> Trained:
        """Return an instance that shares memory with ``weights`` and the optimizer state dicts ``states``."""
        slots = pickling.Apart([])
        return cls(weights, slots.dumps(states), slots.tensors)


def slots_of(optimizer: Optimizer) -> list[Tensor]:
    """Return the tensors in an optimizer's ``state``, in the order of its parameters."""
    states = (optimizer.state.get(weight, {}) for weight in parameters_of(optimizer))
    return [slot for state in states for slot in state.values() if isinstance(slot, Tensor)]
