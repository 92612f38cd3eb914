"""Sets and preserves the train/eval mode of each module, which is part of the training state.

A layer in eval mode is frozen in a way that no tensor shows: BatchNorm keeps its statistics, dropout lets all through.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn


def begin_to_train(model: nn.Module) -> None:
    """Switch modules that seem to be in eval mode only by default to training mode.

    This applies to the whole model if its root is in eval mode, and to submodules that have ``from_pretrained`` and
    trainable parameters. Other modules stay in the mode that the user chose.
    """
    if not model.training:
        model.train()
    for part in model.modules():
        if not part.training and hasattr(type(part), "from_pretrained") and _learns(part):
            part.train()


def _learns(module: nn.Module) -> bool:
    return any(parameter.requires_grad for parameter in module.parameters())


@contextmanager
def kept(*models: nn.Module) -> Iterator[None]:
    """Restore each module's current mode on exit."""
    before = {module: module.training for model in models for module in model.modules()}
    try:
        yield
    finally:
        for module, training in before.items():
            module.training = training
