"""A PyTorch optimizer that stores a framework optimizer's state and delegates the step to it."""

from __future__ import annotations

import re
from collections.abc import Mapping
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

_KERAS_RATE = re.compile(r"^[^/]+/learning_rate(#\d+)?$")
_PLACE_IN_CHAIN = re.compile(r"^(\d+/|inner_state/)+")


class ArrayOptimizer(Optimizer):
    """A PyTorch ``Optimizer`` backed by a JAX or Keras optimizer.

    The framework's state is not organized by parameter, so all slots are stored under the first one. ``lr`` only
    reports the rate of the last step.
    """

    def __init__(self, model: ArrayModel, engine: Engine) -> None:
        super().__init__(list(model.trained.values()), {"lr": None})
        self._model, self._engine = model, engine
        first = engine.build_optimizer(model.weights())
        self.slots = {name: as_tensor(array, name).clone() for name, array in first.items()}
        stored = {stored_name(name): slot for name, slot in self.slots.items()}
        self.state[self.param_groups[0]["params"][0]] = stored

    @property
    def hyperparameters(self) -> dict[str, Tensor]:
        """The slots that are settings: Keras's rate, and the constants of ``optax.inject_hyperparams``."""
        settings = {}
        for name, slot in self.slots.items():
            owner, is_injected, option = name.rpartition("hyperparams/")
            is_scheduled = f"{owner}hyperparams_states/{option}/count" in self.slots
            if (is_injected and not is_scheduled) or (not is_injected and _KERAS_RATE.search(name)):
                settings[name] = slot
        return settings

    def step(self, closure: None = None) -> None:
        trained = self._model.trained
        gradients = {
            name: parameter.grad
            for name, parameter in trained.items()
            if parameter.grad is not None
        }
        if gradients:  # a batch with nothing to count has none
            new = self._engine.update(*map(as_arrays, (trained, gradients, self.slots)))
            overwrite([(trained, new.trained), (self.slots, new.slots)])
            self.param_groups[0]["lr"] = new.learning_rate

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Copy saved slots in place. PyTorch's implementation would cast them to the first parameter's dtype.

        Raises:
            InvalidSpec: it is the state of another optimizer.
        """
        saved: dict[str, Tensor] = {
            own_name(name): slot
            for slots in state_dict["state"].values()
            for name, slot in slots.items()
        }
        for name in sorted(saved.keys() | self.slots.keys()):
            saved_form, own_form = (
                form_of(state[name]) if name in state else "missing"
                for state in (saved, self.slots)
            )
            if saved_form != own_form:
                raise InvalidSpec(
                    f"The checkpoint is of another optimizer: its state '{name}' is {saved_form} there and {own_form} here. Use the "
                    "same optimizer, or set init_from.weights_only.",
                    field="init_from",
                )
        for name, slot in self.slots.items():
            slot.copy_(saved[name])
        self.param_groups[0]["lr"] = state_dict["param_groups"][0]["lr"]


def matching_slots(saved: Mapping[str, Tensor], own: Mapping[str, Tensor]) -> dict[str, str] | None:
    """Map each optimizer slot in ``own`` to the saved slot to restore it from, or return None if the optimizers differ.

    Adding weight decay or a schedule moves the moments within an Optax chain, and adds or removes scalars such as a
    count. Scalars without a match are therefore omitted.
    """

    def role(name: str, slot: Tensor) -> tuple[str, str]:
        return _PLACE_IN_CHAIN.sub("", own_name(name)), form_of(slot)

    by_role = {role(name, slot): name for name, slot in saved.items()}
    sources = {}
    for name, slot in own.items():
        if name in saved and form_of(saved[name]) == form_of(slot):
            sources[name] = name
        elif role(name, slot) in by_role:
            sources[name] = by_role[role(name, slot)]
        elif slot.ndim:
            return None
    used = sorted(source for source in sources.values() if saved[source].ndim)
    return sources if used == sorted(name for name in saved if saved[name].ndim) else None
