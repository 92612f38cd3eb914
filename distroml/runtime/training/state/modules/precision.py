"""What a model computes in: ``precision`` of the job's specification."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import torch

_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
FIRST_SCALE = 2.0**16
GROWTH_STEPS = 2000
"""Steps without an overflow after which the scale doubles, as in torch's GradScaler."""


def computing_in(precision: str, device_type: str) -> AbstractContextManager[object]:
    """A region whose forward passes compute in ``precision`` (torch.autocast)."""
    if precision not in _DTYPES:
        return nullcontext()
    return torch.autocast(device_type, dtype=_DTYPES[precision])


def gathered_dtype(parameter: torch.Tensor, param_dtype: str | None) -> torch.dtype:
    """Return the type that a parameter has while a model computes with ``param_dtype``.

    Vectors keep theirs: they are small, and those of norms must match their running statistics.
    """
    is_rounded = parameter.dtype == torch.float32 and parameter.dim() > 1
    return _DTYPES[param_dtype] if param_dtype and is_rounded else parameter.dtype


def at_full_precision(device_type: str) -> AbstractContextManager[object]:
    """A region for what must not be computed in lower precision, such as a backward pass."""
    if not torch.is_autocast_enabled(device_type):
        return nullcontext()
    return torch.autocast(device_type, enabled=False)


@dataclass
class LossScale:
    """Keeps small gradients from vanishing in float16: the loss is scaled up before backward, the gradients down after it.

    It doubles now and then, and halves where gradients overflow; that step then changes no parameter.
    """

    scale: float = FIRST_SCALE
    good_steps: int = 0
    """Since the scale last changed."""

    def note(self, *, finite: bool) -> None:
        """Record whether a step's gradients were finite."""
        if not finite:
            self.scale, self.good_steps = max(1.0, self.scale / 2), 0
        elif self.good_steps + 1 == GROWTH_STEPS:
            self.scale, self.good_steps = self.scale * 2, 0
        else:
            self.good_steps += 1
