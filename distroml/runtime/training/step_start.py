"""What a training step began with, beside its tensors: a step that is cut short is done again from there."""

from __future__ import annotations

import copy
import zlib
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from torch import Tensor, nn

from distroml.runtime.training.state.train_state import TrainState, param_groups_of


class StepStart:
    """The user's values, the options of the optimizers, the loss scale, and which modules were in training mode."""

    def __init__(self, state: TrainState, modules: Iterable[nn.Module]) -> None:
        self._values = copy.deepcopy(state.values)
        self._scale = copy.copy(state.loss_scale)
        self._options = [_options_of(group) for group in param_groups_of(state)]
        self.options_digest = zlib.crc32(repr(list(map(numbers_of, self._options))).encode())
        """Equal on ranks with the same learning rates and other options."""
        self._modes = [(module, module.training) for module in modules]

    def put_back(self, state: TrainState) -> None:
        """Restore them. Called for each part of a batch, so that all parts begin alike."""
        state.values = copy.deepcopy(self._values)
        state.loss_scale = copy.copy(self._scale)
        for group, options in zip(param_groups_of(state), self._options, strict=False):
            group.update(_options_of(options))
        for module, training in self._modes:
            module.training = training


def _options_of(group: dict[str, Any]) -> dict[str, Any]:
    return {
        name: value.clone() if isinstance(value, Tensor) else value
        for name, value in group.items()
        if name != "params"
    }


def numbers_of(options: dict[str, Any]) -> dict[str, list[float]]:
    """The options that are numbers, of whatever kind, or tuples of them."""
    found = {}
    for name, value in options.items():
        with suppress(
            TypeError, ValueError
        ):  # such as a text, a flag that is None, an object of the user's
            found[name] = [*map(float, value if isinstance(value, (tuple, list)) else (value,))]
    return found
