"""The averaged weights of schedule-free optimizers, which are the ones to evaluate and to export.

The training state always has the weights at which gradients are computed. Switching those to the average and back would round
them, so a run that repeats an evaluation after a failure would get other bits.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from distroml.runtime.checkpoint.format.manifest import OPTIMIZER_PREFIX


@contextmanager
def averaged_weights(optimizer: Any) -> Iterator[None]:
    """Temporarily switch the model to a copy with averaged weights, if the optimizer is schedule-free."""
    if not hasattr(optimizer, "eval"):
        yield
        return
    trained = {
        weight: weight.data for group in optimizer.param_groups for weight in group["params"]
    }
    try:
        for weight, values in trained.items():
            weight.data = values.clone()
        optimizer.eval()
        yield
    finally:
        optimizer.train()
        for weight, values in trained.items():
            weight.data = values


def apply_average(model: nn.Module, tensors: Mapping[str, Tensor], values: Any) -> None:
    """Replace the trained weights of a checkpoint's model by their averages, given that checkpoint's tensors and values."""
    for group in values["optimizer"]["groups"]:
        momentum = group["betas"][0] if "betas" in group else group["momentum"]
        for name in group["params"]:
            if (iterate := tensors.get(f"{OPTIMIZER_PREFIX}{name}.z")) is not None:
                model.get_parameter(name).data.lerp_(iterate, 1 - 1 / momentum)
