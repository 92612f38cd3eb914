"""What people put around a block, or around one of its layers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrizations, prune
from torch.utils.checkpoint import checkpoint

from tests.runtime.training.generated.layers import Mlp


class Lora(nn.Module):
    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base_layer = base.requires_grad_(False)
        self.lora_A = nn.Linear(base.in_features, 2, bias=False)
        self.lora_B = nn.Linear(2, base.out_features, bias=False)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.base_layer(inputs) + self.lora_B(self.lora_A(inputs))


class Recomputed(nn.Module):
    def __init__(self, block: nn.Module, *, reentrant: bool) -> None:
        super().__init__()
        self.block, self.reentrant = block, reentrant

    def forward(self, hidden: Tensor) -> Tensor:
        if self.reentrant and torch.is_grad_enabled() and not hidden.requires_grad:
            hidden = hidden.detach().requires_grad_()
        return checkpoint(self.block, hidden, use_reentrant=self.reentrant)


def _on_up(change: Callable[[Any], nn.Module]) -> Callable[[Mlp], nn.Module]:
    def wrap(block: Mlp) -> nn.Module:
        block.up = change(block.up)
        return block

    return wrap


def _every_second(layer: nn.Linear) -> Tensor:
    return (torch.arange(layer.in_features) % 2).expand_as(layer.weight)


def _checkpoint_wrapper(block: nn.Module) -> nn.Module:
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    return checkpoint_wrapper(block)


RESHAPING: dict[str, Callable[[Mlp], nn.Module]] = {
    "lora": _on_up(Lora),
    "weight_norm": _on_up(parametrizations.weight_norm),
    "old_weight_norm": _on_up(nn.utils.weight_norm),
    "pruned": _on_up(lambda layer: prune.custom_from_mask(layer, "weight", _every_second(layer))),
    "spectral_norm": _on_up(parametrizations.spectral_norm),
    "recomputed": lambda block: Recomputed(block, reentrant=False),
    "reentrant": lambda block: Recomputed(block, reentrant=True),
    "frozen": lambda block: block.requires_grad_(False),
}
TRANSPARENT: dict[str, Callable[[nn.Module], nn.Module]] = {
    "checkpoint_wrapper": _checkpoint_wrapper,
    "compiled": lambda block: torch.compile(block, backend="eager"),
}
"""Wrappers that must not change any name."""
RECOMPUTING = ("recomputed", "reentrant", "checkpoint_wrapper")
