"""Copies ("twins") of parameters and optimizers, which a server updates while the training loop uses the originals."""

from __future__ import annotations

import copy
from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.runtime.training import torch_compat
from distroml.runtime.training.strategies.sharding.optimizers.lent_memory import ORIGINAL
from distroml.runtime.training.strategies.sharding.optimizers.nested import Copy, layers_of


def twin_of(parameter: nn.Parameter) -> nn.Parameter:
    """Return an uninitialized counterpart of ``parameter`` for a server to update. Loading the state fills it."""
    twin = nn.Parameter(torch.empty_like(parameter))
    vars(twin).update(vars(parameter), **{ORIGINAL: parameter})
    return twin


def take_over(optimizer: Optimizer, twins: Mapping[Tensor, nn.Parameter]) -> Optimizer:
    """Return a copy of ``optimizer`` that updates the ``twins`` of its parameters, and move its state to the copy.

    Hooks and the scheduler's wrapper of ``step`` are not copied.
    """
    other = object.__new__(type(optimizer))
    copied = {id(parameter): twin for parameter, twin in twins.items()}
    for name, value in vars(optimizer).items():
        if name != "step":
            is_hooks = name.endswith(torch_compat.HOOKS_SUFFIX)
            vars(other)[name] = type(value)() if is_hooks else copy.deepcopy(value, copied)
    optimizer.state.clear()
    return other


class TwinOptimizer:
    """A server's copy of an optimizer that may refer to the model's parameters by identity.

    Unlike with ``take_over``, only the groups and the state refer to the twins. The original still takes steps that
    update nothing, so its counters stay current, and it is the one that checkpoints save.
    """

    def __init__(self, optimizer: Optimizer, twins: Mapping[Tensor, nn.Parameter]) -> None:
        self._twins, self._originals = twins, layers_of(optimizer)
        self._copy = Copy(self._originals, twins)
        self.optimizer = self._copy.layers[0]
        self._adopt()

    def load(self) -> None:
        """Copy the original's restored state to the twin. Both must be inside their ``set_aside`` contexts."""
        self._copy.follow(keeps_tensors=False)
        self._adopt()

    def save(self) -> None:
        """Copy the twin's non-tensor state per parameter to the original. Both must be inside ``set_aside``."""
        for original, own in self._with_states():
            for parameter, twin in self._twins.items():
                if twin in own.state:
                    original.state[parameter] = own.state[twin]

    def _adopt(self) -> None:
        for layer in self._copy.layers:
            for group in layer.param_groups:
                group["params"][:] = [
                    self._twins.get(original_parameter, original_parameter)
                    for original_parameter in group["params"]
                ]
        for original, own in self._with_states():
            for parameter in self._twins.keys() & original.state.keys():
                own.state[self._twins[parameter]] = copy.copy(original.state[parameter])

    def _with_states(self) -> list[tuple[Optimizer, Optimizer]]:
        pairs = zip(self._originals, self._copy.layers, strict=True)
        return [(original, own) for original, own in pairs if "state" in vars(original)]
