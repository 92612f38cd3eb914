"""Lets one rank run a whole model whose weights it does not have, on random ones that take little memory."""

from __future__ import annotations

import copy
import math
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

SHIFT = 16
"""Elements between the beginnings of two weights that share memory."""


@contextmanager
def standing_in(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Meanwhile the model has random weights, the same each time. Afterwards its modules' attributes are as before."""
    copies: dict[int, Any] = {id(one): other for one, other in _random_weights(model, device)}

    def copied(value: Any) -> Any:
        if isinstance(value, Tensor) and id(value) not in copies:
            copies[id(value)] = value.detach().clone()
        return copies.get(id(value), value)

    tables = [vars(module) for module in model.modules()]
    # Changed and put back in place, since hooks and other modules may refer to them.
    inner = [one for table in tables for one in table.values() if type(one) in (dict, list)]
    before = [(one, copy.copy(one)) for one in (*tables, *inner)]
    try:
        for container, items in before:
            for key in items if isinstance(items, dict) else range(len(items)):
                container[key] = copied(items[key])
        yield
    finally:
        for container, items in before:
            container.clear()
            (container.update if isinstance(container, dict) else container.extend)(items)


def _random_weights(model: nn.Module, device: torch.device) -> Iterator[tuple[Tensor, Tensor]]:
    """Weights of one distribution are overlapping views of the same numbers."""
    alike: dict[tuple[torch.dtype, float, float], list[Tensor]] = defaultdict(list)
    for name, one in model.named_parameters():
        alike[one.dtype, *_mean_and_std(name, one.shape)].append(one)
    generator = torch.Generator(device).manual_seed(0)
    for (dtype, mean, std), parameters in alike.items():
        size = max(one.numel() for one in parameters) + SHIFT * len(parameters)
        numbers = torch.zeros(size, dtype=dtype, device=device)
        if dtype.is_floating_point or dtype.is_complex:
            numbers.normal_(mean, std, generator=generator)
        for number, one in enumerate(parameters):
            values = numbers[SHIFT * number :][: one.numel()].view(one.shape)
            yield one, nn.Parameter(values, one.requires_grad)


def _mean_and_std(name: str, shape: torch.Size) -> tuple[float, float]:
    """Such that activations keep about their size from layer to layer. Rounded, so that there are few distributions."""
    if len(shape) < 2:
        return (0.0, 0.02) if "bias" in name else (1.0, 0.1)
    return 0.0, 0.5 ** math.floor(math.log2(max(1, shape[1:].numel())) / 2)
