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
"""The offset, in elements, between two random weights that are views of the same buffer."""


@contextmanager
def standing_in(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Give the model deterministic random weights for the block, and restore its modules' attributes afterwards."""
    copies: dict[int, Any] = {
        id(parameter): other for parameter, other in _random_weights(model, device)
    }

    def copied(value: Any) -> Any:
        if isinstance(value, Tensor) and id(value) not in copies:
            copies[id(value)] = value.detach().clone()
        return copies.get(id(value), value)

    tables = [vars(module) for module in model.modules()]
    # Changed and put back in place, since hooks and other modules may refer to them.
    inner = [
        attribute
        for table in tables
        for attribute in table.values()
        if type(attribute) in (dict, list)
    ]
    before = [(collection, copy.copy(collection)) for collection in (*tables, *inner)]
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
    """Yield each parameter with a random replacement. Those of one distribution are overlapping views of one buffer."""
    by_distribution: dict[tuple[torch.dtype, float, float], list[Tensor]] = defaultdict(list)
    for name, parameter in model.named_parameters():
        by_distribution[parameter.dtype, *_mean_and_std(name, parameter.shape)].append(parameter)
    generator = torch.Generator(device).manual_seed(0)
    for (dtype, mean, std), parameters in by_distribution.items():
        size = max(parameter.numel() for parameter in parameters) + SHIFT * len(parameters)
        numbers = torch.zeros(size, dtype=dtype, device=device)
        if dtype.is_floating_point or dtype.is_complex:
            numbers.normal_(mean, std, generator=generator)
        for number, parameter in enumerate(parameters):
            values = numbers[SHIFT * number :][: parameter.numel()].view(parameter.shape)
            yield parameter, nn.Parameter(values, parameter.requires_grad)


def _mean_and_std(name: str, shape: torch.Size) -> tuple[float, float]:
    """Return a mean and deviation that keep activations at a stable scale, rounded so that few distributions occur."""
    if len(shape) < 2:
        return (0.0, 0.02) if "bias" in name else (1.0, 0.1)
    return 0.0, 0.5 ** math.floor(math.log2(max(1, shape[1:].numel())) / 2)
