"""The per-worker state of local SGD that is not averaged. It is saved as that worker's piece of the state."""

from __future__ import annotations

from dataclasses import astuple, dataclass
from itertools import chain
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.common.decoders import decode_json
from distroml.runtime.checkpoint.format.manifest import STRATEGY_PREFIX
from distroml.runtime.training.recovery.vote import copy_of
from distroml.runtime.training.state.modules.module_names import parameters_by_name, unwrapped
from distroml.runtime.training.state.modules.precision import LossScale
from distroml.runtime.training.state.optimizer_state import groups_of
from distroml.runtime.training.state.serialization import to_store
from distroml.runtime.training.state.train_state import StateBlob, TrainState, optimizers_of
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain
from distroml.runtime.training.state.values.stateful import parameters_of

WORKER_PREFIX = f"{STRATEGY_PREFIX}worker."
OUTLINE = "outline"
"""The name of the tensor that holds all non-tensor data as JSON, since checkpoints store only the tensors of pieces."""


def prefix_of(worker: int) -> str:
    """Return the prefix of the tensor names in a worker's piece."""
    return f"{WORKER_PREFIX}{worker}/"


@dataclass(frozen=True)
class PrivateState:
    """One worker's optimizer state, gradients and loss scale, which are in the ``TrainState`` only while it computes."""

    slots: dict[str, dict[Any, Any]]
    """The ``state`` of each optimizer."""
    gradients: dict[str, Tensor]
    loss_scale: LossScale | None

    @classmethod
    def take_out(cls, state: TrainState) -> PrivateState:
        """Remove the private state from ``state``, and return it without copying its tensors."""
        optimizers = optimizers_of(state)
        slots = {name: dict(optimizer.state) for name, optimizer in optimizers.items()}
        taken = cls(slots, state.gradients, state.loss_scale)
        for optimizer in optimizers.values():
            optimizer.state.clear()
        state.gradients, state.loss_scale = {}, LossScale() if state.loss_scale else None
        return taken

    def put_into(self, state: TrainState) -> None:
        for name, optimizer in optimizers_of(state).items():
            optimizer.state.update(self.slots[name])
        state.gradients, state.loss_scale = self.gradients, self.loss_scale

    def dump(self, state: TrainState, worker: int) -> StateBlob:
        """Serialize this state for ``worker``, without copying its tensors.

        Raises:
            DistroMLError: an optimizer's state contains a value that cannot be saved.
        """
        slots = {}
        for name, optimizer in optimizers_of(state).items():
            names = {
                id(parameter): known for known, parameter in _parameters(state, optimizer).items()
            }
            slots[name] = {
                names.get(id(key), key): value for key, value in self.slots[name].items()
            }
        scale = astuple(self.loss_scale) if self.loss_scale else None
        aside = Aside(prefix_of(worker))
        whole = {"gradients": self.gradients, "loss_scale": scale, "optimizer": slots}
        outline = bytearray(msgspec.json.encode(to_plain(whole, "", aside)))
        to_store(StateBlob({}, {"problems": aside.problems}))
        aside.put(torch.frombuffer(outline, dtype=torch.uint8), OUTLINE)
        return StateBlob(aside.tensors, {})

    @classmethod
    def load(
        cls, state: TrainState, worker: int, piece: StateBlob, device: torch.device
    ) -> PrivateState:
        """Deserialize a piece that ``dump`` created, copying its tensors."""
        outline = bytes(piece.tensors[prefix_of(worker) + OUTLINE].numpy())
        whole = from_plain(decode_json(outline), copy_of(piece).tensors, device)
        slots = {}
        for name, optimizer in optimizers_of(state).items():
            known = _parameters(state, optimizer)
            slots[name] = {
                known.get(unwrapped(key) if isinstance(key, str) else key, key): value
                for key, value in whole["optimizer"][name].items()
            }
        scale = LossScale(*whole["loss_scale"] or ()) if state.loss_scale else None
        return cls(slots, whole["gradients"], scale)


def _parameters(state: TrainState, optimizer: Optimizer) -> dict[str, nn.Parameter]:
    names = chain.from_iterable(groups_of(optimizer, parameters_by_name(state.model)))
    return dict(zip(names, parameters_of(optimizer), strict=True))
