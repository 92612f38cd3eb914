"""Ends a forward pass at the next layer once another rank is gone.

The step cannot complete then, and the recovery waits until this rank has noticed that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from torch import nn


@contextmanager
def checking_between_layers(model: nn.Module, check: Callable[[], None]) -> Iterator[None]:
    """Call ``check`` before each layer in the model's ``ModuleList`` stacks, within the context."""
    with ExitStack() as hooks:
        for layer in _stacked_layers(model):
            hooks.enter_context(layer.register_forward_pre_hook(lambda *_: check()))
        yield


def _stacked_layers(module: nn.Module) -> Iterator[nn.Module]:
    for child in module.children():
        yield from child.children() if isinstance(child, nn.ModuleList) else _stacked_layers(child)
