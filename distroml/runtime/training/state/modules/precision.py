"""Mixed precision: autocast contexts and dynamic loss scaling."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import torch

_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
FIRST_SCALE = 2.0**16
GROWTH_STEPS = 2000
"""Steps without an overflow after which the scale doubles, as in torch's GradScaler."""


def computing_in(precision: str, device_type: str) -> AbstractContextManager[object]:
    """Return the ``torch.autocast`` context for ``precision``, or a no-op for full precision."""
    if precision not in _DTYPES:
        return nullcontext()
    return torch.autocast(device_type, dtype=_DTYPES[precision])


def gathered_dtype(parameter: torch.Tensor, param_dtype: str | None) -> torch.dtype:
    """Return the dtype in which a parameter is used when the model computes with ``param_dtype``.

    Only float32 parameters with several dimensions are cast. Vectors are small, and those of normalization layers must
    match their running statistics.
    """
    is_rounded = parameter.dtype == torch.float32 and parameter.dim() > 1
    return _DTYPES[param_dtype] if param_dtype and is_rounded else parameter.dtype


def at_full_precision(device_type: str) -> AbstractContextManager[object]:
    """Return a context that disables autocast, for example around a backward pass."""
    if not torch.is_autocast_enabled(device_type):
        return nullcontext()
    return torch.autocast(device_type, enabled=False)


@dataclass
class LossScale:
    """A dynamic loss scale that keeps small float16 gradients from underflowing.

    The loss is scaled up before the backward pass, and the gradients are scaled down after it. The scale doubles after
    ``GROWTH_STEPS`` steps without overflow. An overflow halves it, and that step updates no parameter.
    """

    scale: float = FIRST_SCALE
    good_steps: int = 0
    """The number of steps without overflow since the scale last changed."""

    def note(self, *, finite: bool) -> None:
        """Adjust the scale after a step, depending on whether its gradients were finite."""
        if not finite:
            self.scale, self.good_steps = max(1.0, self.scale / 2), 0
        elif self.good_steps + 1 == GROWTH_STEPS:
            self.scale, self.good_steps = self.scale * 2, 0
        else:
            self.good_steps += 1
