"""What a parameter object and its optimizer state hold during the step of an optimizer that is lent the rank's parts."""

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
"""What an optimizer keeps for one parameter."""
ORIGINAL = "distroml_original"
"""The attribute of a parameter server's twin that holds the model's parameter."""


class StepState(defaultdict[Any, Any]):
    """An optimizer's ``state`` during a step. Of the ``absent`` parameters it keeps only that of the last one."""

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
        """Keep only its outline."""
        if self._last is not None:
            self._outlines[self._last], self._last = outline_of(self.pop(self._last, {})), None


def outline_of(slots: Slots) -> Slots:
    """The same without memory, except for single numbers."""

    def outlined(tensor: Tensor) -> Tensor:
        return torch.empty_like(tensor, device="meta") if tensor.dim() else tensor

    made: Slots = tree_map_only(Tensor, outlined, slots)
    return made


def filled(outline: Slots, parameter: Tensor) -> Slots:
    """Undo ``outline_of``, with zeros."""

    def zeros(one: Tensor) -> Tensor:
        return torch.zeros_like(one, device=parameter.device) if one.is_meta else one.clone()

    made: Slots = tree_map_only(Tensor, zeros, outline)
    return made


def original_of(parameter: Tensor) -> Tensor:
    """The object that the user's code knows."""
    original: Tensor = vars(parameter).get(ORIGINAL, parameter)
    return original


Memory = dict[Tensor, tuple[Tensor, Tensor | None]]
"""Values and gradient for each parameter."""


@contextmanager
def pointing(layers: Sequence[Optimizer], memory: Memory) -> Iterator[None]:
    """Meanwhile the parameters have this memory, and the groups have the originals of twins."""
    before: Memory = {one: (original_of(one).data, original_of(one).grad) for one in memory}
    lists = {id(group["params"]): group["params"] for one in layers for group in one.param_groups}
    listed = [(some, list(some)) for some in lists.values()]
    try:
        _point(memory)
        for some, parameters in listed:
            some[:] = map(original_of, parameters)
        yield
    finally:
        _point(before)
        for some, parameters in listed:
            some[: len(parameters)] = parameters


def _point(memory: Memory) -> None:
    for parameter, (values, gradient) in memory.items():
        lent = original_of(parameter)
        lent.grad = None
        lent.data = values
        lent.grad = gradient


def scratch(
    parameters: Sequence[Tensor], with_gradients: Collection[Tensor], seed: int = 0
) -> Memory:
    """Memory that all of them share. Those with gradients get random numbers, on which any decomposition works."""
    blocks: dict[tuple[torch.dtype, bool], Tensor] = {}
    memory: Memory = {}
    for one in sorted(parameters, key=Tensor.numel, reverse=True):
        is_used, size = one in with_gradients, one.numel()
        if (one.dtype, is_used) not in blocks:
            blocks[one.dtype, is_used] = _random(one, seed) if is_used else _zeros(one)
        values, *gradient = (row[:size].view(one.shape) for row in blocks[one.dtype, is_used])
        memory[one] = values, next(iter(gradient), None)
    return memory


def _random(like: Tensor, seed: int) -> Tensor:
    drawn = torch.rand(
        (2, like.numel()), generator=torch.Generator().manual_seed(seed), device="cpu"
    )
    return drawn.to(like.device, like.dtype)


def _zeros(like: Tensor) -> Tensor:
    """Numpy's take no memory until they are written to."""
    if like.device.type != "cpu" or not like.numel():
        return torch.zeros((1, like.numel()), dtype=like.dtype, device=like.device)
    return torch.from_numpy(np.zeros((1, like.nbytes), np.uint8)).view(like.dtype)
