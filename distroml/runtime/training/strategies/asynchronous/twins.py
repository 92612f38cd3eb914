"""The parameters and optimizers with which a server updates, while the step loop computes with the model's own."""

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
    """Its values come with the pieces."""
    twin = nn.Parameter(torch.empty_like(parameter))
    vars(twin).update(vars(parameter), **{ORIGINAL: parameter})
    return twin


def take_over(optimizer: Optimizer, twins: Mapping[Tensor, nn.Parameter]) -> Optimizer:
    """An optimizer like this one, and with its state, for the twins. Hooks and the scheduler's wrapper stay behind."""
    other = object.__new__(type(optimizer))
    copied = {id(parameter): twin for parameter, twin in twins.items()}
    for name, value in vars(optimizer).items():
        if name != "step":
            is_hooks = name.endswith(torch_compat.HOOKS_SUFFIX)
            vars(other)[name] = type(value)() if is_hooks else copy.deepcopy(value, copied)
    optimizer.state.clear()
    return other


class TwinOptimizer:
    """As ``take_over``, for an optimizer that may know the model's parameters by identity: only groups and state get the twins.

    The original keeps taking steps that update nothing, so it has all counts, and it is the one that checkpoints see.
    """

    def __init__(self, optimizer: Optimizer, twins: Mapping[Tensor, nn.Parameter]) -> None:
        self._twins, self._originals = twins, layers_of(optimizer)
        self._copy = Copy(self._originals, twins)
        self.optimizer = self._copy.layers[0]
        self._adopt()

    def load(self) -> None:
        """Take what the original has been restored to. The sharded states of both must be set aside."""
        self._copy.follow(keeps_tensors=False)
        self._adopt()

    def save(self) -> None:
        """Give the original what is kept for each parameter beside tensors. The sharded states must be set aside."""
        for original, own in self._with_states():
            for parameter, twin in self._twins.items():
                if twin in own.state:
                    original.state[parameter] = own.state[twin]

    def _adopt(self) -> None:
        for layer in self._copy.layers:
            for group in layer.param_groups:
                group["params"][:] = [self._twins.get(one, one) for one in group["params"]]
        for original, own in self._with_states():
            for parameter in self._twins.keys() & original.state.keys():
                own.state[self._twins[parameter]] = copy.copy(original.state[parameter])

    def _with_states(self) -> list[tuple[Optimizer, Optimizer]]:
        pairs = zip(self._originals, self._copy.layers, strict=True)
        return [(original, own) for original, own in pairs if "state" in vars(original)]
