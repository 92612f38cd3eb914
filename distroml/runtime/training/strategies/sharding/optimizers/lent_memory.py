"""Temporary memory and state for parameters, used while a custom optimizer steps on this rank's parts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from distroml.runtime.training.torch_compat import tree_map_only

Slots = dict[str, Any]
"""An optimizer's state for one parameter."""
ORIGINAL = "distroml_original"
"""The attribute of a parameter server's twin that holds the model's parameter."""


class StepState(defaultdict[Any, Any]):
    """An optimizer's ``state`` during a sharded step.

    The ``absent`` parameters are held by other ranks. Their state is created as zeros on access, for one parameter at a
    time.
    """

    def __init__(self, absent: Collection[Tensor], outlines: dict[Tensor, Slots]) -> None:
        super().__init__(dict)
        self._absent, self._outlines = absent, outlines
        self._last: Tensor | None = None

    def __missing__(self, key: Any) -> Any:
        self[key] = slots = filled(self._outlines.get(key, {}), key) if key in self._absent else {}
        return slots

    def __setitem__(self, key: Any, slots: Any) -> None:
        if key in self._absent:
            self.drop_absent()
            self._last = key
        super().__setitem__(key, slots)

    def drop_absent(self) -> None:
        """Free the most recently used state of a parameter held elsewhere, keeping only its shapes and scalars."""
        if self._last is not None:
            self._outlines[self._last], self._last = outline_of(self.pop(self._last, {})), None


def outline_of(slots: Slots) -> Slots:
    """Return ``slots`` with all non-scalar tensors replaced by meta tensors."""

    def outlined(tensor: Tensor) -> Tensor:
        return torch.empty_like(tensor, device="meta") if tensor.dim() else tensor

    outline: Slots = tree_map_only(Tensor, outlined, slots)
    return outline


def filled(outline: Slots, parameter: Tensor) -> Slots:
    """Materialize the result of ``outline_of`` with zeros, on the parameter's device."""

    def zeros(tensor: Tensor) -> Tensor:
        return (
            torch.zeros_like(tensor, device=parameter.device) if tensor.is_meta else tensor.clone()
        )

    slots: Slots = tree_map_only(Tensor, zeros, outline)
    return slots


def original_of(parameter: Tensor) -> Tensor:
    """Return the model's own parameter for a parameter server's copy of it, and any other parameter unchanged."""
    original: Tensor = vars(parameter).get(ORIGINAL, parameter)
    return original


Memory = dict[Tensor, tuple[Tensor, Tensor | None]]
"""Values and gradient for each parameter."""


@contextmanager
def pointing(layers: Sequence[Optimizer], memory: Memory) -> Iterator[None]:
    """Point the parameters at ``memory`` for the block, and replace twins in the groups with their originals."""
    before: Memory = {
        weight: (original_of(weight).data, original_of(weight).grad) for weight in memory
    }
    lists = {
        id(group["params"]): group["params"] for layer in layers for group in layer.param_groups
    }
    listed = [(params, list(params)) for params in lists.values()]
    try:
        _point(memory)
        for params, parameters in listed:
            params[:] = map(original_of, parameters)
        yield
    finally:
        _point(before)
        for params, parameters in listed:
            params[: len(parameters)] = parameters


def _point(memory: Memory) -> None:
    for parameter, (values, gradient) in memory.items():
        lent = original_of(parameter)
        lent.grad = None
        lent.data = values
        lent.grad = gradient


def scratch(
    parameters: Sequence[Tensor], with_gradients: Collection[Tensor], seed: int = 0
) -> Memory:
    """Return throwaway values and gradients for ``parameters``, all backed by shared buffers.

    Those in ``with_gradients`` get random numbers, on which any matrix decomposition works.
    """
    blocks: dict[tuple[torch.dtype, bool], Tensor] = {}
    memory: Memory = {}
    for parameter in sorted(parameters, key=Tensor.numel, reverse=True):
        is_used, size = parameter in with_gradients, parameter.numel()
        if (parameter.dtype, is_used) not in blocks:
            blocks[parameter.dtype, is_used] = (
                _random(parameter, seed) if is_used else _zeros(parameter)
            )
        values, *gradient = (
            row[:size].view(parameter.shape) for row in blocks[parameter.dtype, is_used]
        )
        memory[parameter] = values, next(iter(gradient), None)
    return memory


def _random(like: Tensor, seed: int) -> Tensor:
    drawn = torch.rand(
        (2, like.numel()), generator=torch.Generator().manual_seed(seed), device="cpu"
    )
    return drawn.to(like.device, like.dtype)


def _zeros(like: Tensor) -> Tensor:
    """Return a row of zeros the size of ``like``. On the CPU, numpy's zeros take no memory until they are written."""
    if like.device.type != "cpu" or not like.numel():
        return torch.zeros((1, like.numel()), dtype=like.dtype, device=like.device)
    return torch.from_numpy(np.zeros((1, like.nbytes), np.uint8)).view(like.dtype)
