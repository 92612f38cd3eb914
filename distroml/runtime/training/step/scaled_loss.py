"""What a loss was before a ``GradScaler`` scaled it.

``dist.backward(scaler.scale(loss))`` is how mixed precision is written. The loss that is meant is the one before, and all ranks
must hear of that one with the gradients: afterwards a rank may be lost, and its part of the mean with it.
"""

from __future__ import annotations

from functools import wraps
from typing import Any

import torch
from torch import Tensor

_MARK, _SCALER = "_distroml_unscaled", "_distroml_scaler"


def remember_scaling() -> None:
    """Patch ``GradScaler.scale`` in this process so that its result remembers the unscaled loss.
    Idempotent."""
    plain = torch.amp.GradScaler.scale
    if hasattr(plain, _MARK):
        return

    @wraps(plain)
    def scale(scaler: torch.amp.GradScaler, outputs: Any) -> Any:
        scaled = plain(scaler, outputs)
        several = isinstance(outputs, (list, tuple))
        for one, made in zip(outputs, scaled, strict=True) if several else [(outputs, scaled)]:
            if isinstance(one, Tensor) and made is not one:
                setattr(made, _MARK, one.detach())
                setattr(made, _SCALER, scaler)
        return scaled

    setattr(scale, _MARK, True)
    torch.amp.GradScaler.scale = scale


def unscaled(loss: Tensor) -> Tensor:
    """``loss`` without its graph, as it was before a ``GradScaler`` scaled it, if one did."""
    before: Tensor = getattr(loss, _MARK, loss)
    return before.detach()


def scale_of(loss: Tensor) -> float:
    """The factor by which a ``GradScaler`` scaled ``loss``; 1 if none did."""
    scaler: torch.amp.GradScaler | None = getattr(loss, _SCALER, None)
    return 1.0 if scaler is None else scaler.get_scale()
