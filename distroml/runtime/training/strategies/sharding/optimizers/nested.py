"""Optimizers inside of optimizers, as in Lookahead, and copies of them that update the same parameter objects."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.runtime.training.state.optimizer_state import FURTHER_STATE
from distroml.runtime.training.torch_compat import HOOKS_SUFFIX, tree_leaves

_WRAPPED_METHODS = ("step", "add_param_group")
"""Methods that schedulers and the runtime replace with wrappers bound to the instance, which must not be copied."""


def layers_of(optimizer: Optimizer) -> list[Optimizer]:
    """Return ``optimizer``, followed by all optimizers nested in its attributes."""
    layers = [optimizer]
    for layer in layers:
        for name, value in vars(layer).items():
            for leaf in tree_leaves(value) if name not in ("state", "param_groups") else ():
                if isinstance(leaf, Optimizer) and not any(leaf is known for known in layers):
                    layers.append(leaf)
    return layers


def owners_of_states(layers: Sequence[Optimizer]) -> dict[str, list[int]]:
    """Return the indices of the optimizers in ``layers`` that share each ``state``, keyed by its slot-name prefix.

    The state that ``state_dict`` returns has an empty prefix, so that checkpoints match those of ``data_parallel``. A
    wrapper that overrides ``state_dict`` is assumed to return the inner optimizer's.
    """
    sharing: dict[int, list[int]] = {}
    for place, layer in enumerate(layers):
        if isinstance(vars(layer).get("state"), Mapping):
            sharing.setdefault(id(layer.state), []).append(place)
    states = list(sharing.values())
    if getattr(type(layers[0]), "state_dict", None) is not Optimizer.state_dict:
        states.sort(key=lambda places: places == [0])
    return {f"{FURTHER_STATE}{at}/" if at else "": places for at, places in enumerate(states)}


class Copy:
    """A copy of an optimizer and those nested in it, without per-parameter state or hooks on the outermost step.

    Args:
        layers: the optimizers to copy, as ``layers_of`` returns them.
        parameters: the model's parameters, which the copy shares with the original.
    """

    def __init__(self, layers: Sequence[Optimizer], parameters: Iterable[Tensor]) -> None:
        self._originals, self._shared = (
            layers,
            {id(parameter): parameter for parameter in parameters},
        )
        self.layers: list[Optimizer] = [object.__new__(type(layer)) for layer in layers]
        self.follow()

    def follow(self, *, keeps_tensors: bool = True) -> None:
        """Update this copy with the original optimizer's current options and counters.

        Args:
            keeps_tensors: whether to leave alone the attributes in which this copy has its own tensors.
        """
        pairs = list(zip(self._originals, self.layers, strict=True))
        memo: dict[int, Any] = self._shared | {id(original): own for original, own in pairs}
        for original in self._originals:
            state = vars(original).get("state")
            if isinstance(state, Mapping) and id(state) not in memo:
                common = {key: value for key, value in state.items() if not isinstance(key, Tensor)}
                memo[id(state)] = defaultdict(dict, copy.deepcopy(common, memo))
            for module in vars(original).values():
                if isinstance(module, nn.Module) and self._is_of_model(module):
                    memo[id(module)] = module
        for place, (original, own) in enumerate(pairs):
            for name, value in vars(original).items():
                if name.endswith(HOOKS_SUFFIX):
                    vars(own).setdefault(name, copy.copy(value) if place else type(value)())
                elif name in _WRAPPED_METHODS:
                    continue
                elif not (keeps_tensors and self._has_own_tensors(name, vars(own).get(name))):
                    vars(own)[name] = copy.deepcopy(value, memo)

    def _is_of_model(self, module: nn.Module) -> bool:
        return any(id(parameter) in self._shared for parameter in module.parameters())

    def _has_own_tensors(self, name: str, value: object) -> bool:
        leaves = tree_leaves(value) if name not in ("state", "param_groups", "defaults") else ()
        return any(isinstance(leaf, Tensor) and id(leaf) not in self._shared for leaf in leaves)
