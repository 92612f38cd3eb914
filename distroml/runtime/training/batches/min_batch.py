"""Determines the smallest batch that a model can train on."""

from __future__ import annotations

from torch import nn

from distroml.runtime.training import torch_compat

_POOLING = (
    nn.AdaptiveAvgPool1d,
    nn.AdaptiveAvgPool2d,
    nn.AdaptiveAvgPool3d,
    nn.AdaptiveMaxPool1d,
    nn.AdaptiveMaxPool2d,
    nn.AdaptiveMaxPool3d,
)


def least_samples(model: nn.Module) -> int:
    """Return the smallest usable batch size: 2 if a batch norm layer sees one value per sample and channel, else 1.

    A single value has no variance. This affects ``BatchNorm1d``, and other batch norm layers after a global pooling,
    unless they are frozen (in eval mode, with running statistics).
    """
    return 2 if any(_needs_two(module) for module in model.modules()) else 1


def _needs_two(module: nn.Module) -> bool:
    """Return whether ``module`` is an unfrozen ``BatchNorm1d``, or has an unfrozen batch norm after a global pooling."""
    if isinstance(module, nn.BatchNorm1d):
        return _learns(module)
    pooled = False
    for child in module.children():
        if isinstance(child, _POOLING):
            sizes = child.output_size
            pooled = set(sizes if isinstance(sizes, tuple) else (sizes,)) == {1}
        elif pooled and isinstance(child, torch_compat.BatchNorm) and _learns(child):
            return True
    return False


def _learns(layer: nn.Module) -> bool:
    return layer.training or layer.running_mean is None
