"""A torch optimizer that holds the state of a framework's optimizer, and has that one make the steps."""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.arrays.engine import Engine
from distroml.runtime.training.frameworks.arrays.memory import (
    as_arrays,
    as_tensor,
    form_of,
    overwrite,
)
from distroml.runtime.training.frameworks.arrays.model import ArrayModel
from distroml.runtime.training.frameworks.arrays.names import own_name, stored_name


class ArrayOptimizer(Optimizer):
    """A framework's state is not kept by parameter, so the first one has all slots. ``lr`` is only shown: the last step's."""

    def __init__(self, model: ArrayModel, engine: Engine) -> None:
        super().__init__(list(model.trained.values()), {"lr": None})
        self._model, self._engine = model, engine
        first = engine.build_optimizer(model.weights())
        self.slots = {name: as_tensor(one, name).clone() for name, one in first.items()}
        stored = {stored_name(name): one for name, one in self.slots.items()}
        self.state[self.param_groups[0]["params"][0]] = stored

    def step(self, closure: None = None) -> None:
        trained = self._model.trained
        gradients = {name: one.grad for name, one in trained.items() if one.grad is not None}
        if gradients:  # a batch with nothing to count has none
            new = self._engine.update(*map(as_arrays, (trained, gradients, self.slots)))
            overwrite([(trained, new.trained), (self.slots, new.slots)])
            self.param_groups[0]["lr"] = new.learning_rate

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """In place: torch's own would give all slots the type of the first parameter.

        Raises:
            InvalidSpec: it is the state of another optimizer.
        """
        saved: dict[str, Tensor] = {
            own_name(name): one
            for slots in state_dict["state"].values()
            for name, one in slots.items()
        }
        for name in sorted(saved.keys() | self.slots.keys()):
            theirs, ours = (
                form_of(one[name]) if name in one else "missing" for one in (saved, self.slots)
            )
            if theirs != ours:
                raise InvalidSpec(
                    f"The checkpoint is of another optimizer: its state '{name}' is {theirs} there and {ours} here. Use the "
                    "same optimizer, or set init_from.weights_only.",
                    field="init_from",
                )
        for name, slot in self.slots.items():
            slot.copy_(saved[name])
        self.param_groups[0]["lr"] = state_dict["param_groups"][0]["lr"]
