"""Recovers the original loss from one that a ``GradScaler`` has scaled.

Mixed-precision code calls ``dist.backward(scaler.scale(loss))``, but the loss to report is the unscaled one. It must
reach all ranks together with the gradients, because a rank that is lost later takes its share of the mean with it.
"""

from __future__ import annotations

import math
from functools import wraps
from typing import Any

import torch
from torch import Tensor

from distroml.runtime.training.torch_compat import saved_by

MIN_OWN_SCALE = 256
"""The smallest factor that counts as a hand-written loss scale. A smaller one is more likely a weight."""
_MARK, _SCALER = "_distroml_unscaled", "_distroml_scaler"


def remember_scaling() -> None:
    """Patch ``GradScaler.scale`` in this process so that its result remembers the unscaled loss.
    Idempotent."""
    original_scale = torch.amp.GradScaler.scale
    if hasattr(original_scale, _MARK):
        return

    @wraps(original_scale)
    def scale(scaler: torch.amp.GradScaler, outputs: Any) -> Any:
        scaled = original_scale(scaler, outputs)
        several = isinstance(outputs, (list, tuple))
        for loss, scaled_loss in (
            zip(outputs, scaled, strict=True) if several else [(outputs, scaled)]
        ):
            if isinstance(loss, Tensor) and scaled_loss is not loss:
                setattr(scaled_loss, _MARK, loss.detach())
                setattr(scaled_loss, _SCALER, scaler)
        return scaled

    setattr(scale, _MARK, True)
    torch.amp.GradScaler.scale = scale


def unscaled(loss: Tensor) -> Tensor:
    """Return ``loss`` detached, and without the scale that a ``GradScaler`` may have applied."""
    before: Tensor = getattr(loss, _MARK, loss)
    return before.detach()


def scale_of(loss: Tensor) -> float:
    """Return the factor by which a ``GradScaler`` scaled ``loss``, or 1 if none did."""
    scaler: torch.amp.GradScaler | None = getattr(loss, _SCALER, None)
    return 1.0 if scaler is None else scaler.get_scale()


class Scaling:
    """Remembers how the newest loss of ``dist.backward`` was scaled."""

    def __init__(self) -> None:
        self._has_scaler = False
        self._factor: Tensor | float | None = None

    def note(self, loss: Tensor) -> None:
        """Record how ``loss`` was scaled. Call this before the backward pass frees its graph."""
        node, self._has_scaler, self._factor = loss.grad_fn, hasattr(loss, _SCALER), None
        if node is not None and node.name().startswith("MulBackward"):
            first, *others = (operand for operand, _ in node.next_functions)
            if first is None or not any(others):
                self._factor = saved_by(node, "self" if first is None else "other")

    @property
    def is_scaled(self) -> bool:
        """Whether the loss came from any ``GradScaler``, or was last multiplied by a large power of two."""
        if self._has_scaler or self._factor is None:
            return self._has_scaler
        factor = float(self._factor)
        return factor >= MIN_OWN_SCALE and math.frexp(factor)[0] == 0.5
