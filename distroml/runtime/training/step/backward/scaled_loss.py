"""What a loss was before a ``GradScaler`` scaled it.

``dist.backward(scaler.scale(loss))`` is how mixed precision is written. The loss that is meant is the one before, and all ranks
must hear of that one with the gradients: afterwards a rank may be lost, and its part of the mean with it.
"""

from __future__ import annotations

import math
from functools import wraps
from typing import Any

import torch
from torch import Tensor

from distroml.runtime.training.torch_compat import saved_by

MIN_OWN_SCALE = 256
"""A smaller factor is more likely a weight than a hand-written loss scale."""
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


class Scaling:
    """Remembers how the newest loss of ``dist.backward`` was scaled."""

    def __init__(self) -> None:
        self._has_scaler = False
        self._factor: Tensor | float | None = None

    def note(self, loss: Tensor) -> None:
        """Look at a loss before its backward pass frees the graph."""
        node, self._has_scaler, self._factor = loss.grad_fn, hasattr(loss, _SCALER), None
        if node is not None and node.name().startswith("MulBackward"):
            first, *others = (one for one, _ in node.next_functions)
            if first is None or not any(others):
                self._factor = saved_by(node, "self" if first is None else "other")

    @property
    def is_scaled(self) -> bool:
        """Whether it came from a ``GradScaler``, wherever that is kept, or was last multiplied by a large power of two."""
        if self._has_scaler or self._factor is None:
            return self._has_scaler
        factor = float(self._factor)
        return factor >= MIN_OWN_SCALE and math.frexp(factor)[0] == 0.5
