"""``diloco``: local SGD whose mean weight change drives an outer SGD with Nesterov momentum (Douillard et al., 2023)."""

from __future__ import annotations

import torch
from torch import Tensor

from distroml.model.layout.pieces import COMMON
from distroml.runtime.checkpoint.format.manifest import STRATEGY_PREFIX
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.strategies.asynchronous.local_sgd.strategy import LocalSgd

MOMENTUM_PREFIX = f"{STRATEGY_PREFIX}outer_momentum."


class DiLoCo(LocalSgd):
    """Local SGD with an outer Nesterov optimizer, whose step and momentum are identical on all ranks."""

    def __init__(self, adapter: FrameworkAdapter) -> None:
        super().__init__(adapter)
        self._momenta: dict[str, Tensor] = {}

    def outer_step(self, name: str, delta: Tensor) -> Tensor:
        knobs = self.spec.distributed
        momentum = self._momenta.setdefault(MOMENTUM_PREFIX + name, torch.zeros_like(delta))
        # One operation at a time: sites have different CPUs, and not all of them fuse a product and a sum.
        momentum.mul_(knobs.outer_momentum).add_(delta)
        return (momentum * knobs.outer_momentum).add_(delta).mul_(knobs.outer_lr)

    def serialize_state(self, state: TrainState) -> StateBlob:
        blob = super().serialize_state(state)
        return StateBlob(blob.tensors | self._momenta, blob.values)

    def restore_state(self, state: TrainState, blob: StateBlob) -> TrainState:
        tensors = dict(blob.tensors)
        own = [name for name in tensors if name.startswith(MOMENTUM_PREFIX)]
        self._momenta = {name: tensors.pop(name).to(self.adapter.device, copy=True) for name in own}
        return super().restore_state(state, StateBlob(tensors, blob.values))

    def region_of(self, piece: int, name: str, shape: tuple[int, ...]) -> Region | None:
        if piece == COMMON and name.startswith(MOMENTUM_PREFIX):
            return Region.whole(shape)
        return super().region_of(piece, name, shape)
