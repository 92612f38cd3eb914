"""Single elements in which two copies of a tensor differ."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from distroml.runtime.training.health.holders.evidence import CONTROLS, MAX_ELEMENTS
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

LEAST_JUMP = 0.01
"""Of an element's size, or of the usual size in its tensor if that is more."""
LEAST_UNITS = 16
"""So many roundings of its type is a jump at least, and so many times the difference of the elements that have not jumped."""
PART_ELEMENTS = 2**22
"""Bounds the memory that a search needs."""


def differing(own: Tensor, theirs: Tensor) -> list[int]:
    """The first elements whose bits differ: up to one more than ``MAX_ELEMENTS``."""
    if (own.shape, own.dtype) != (theirs.shape, theirs.dtype):
        return []
    found: list[int] = []
    rows = (flat_bytes(one.detach()).view(-1, own.itemsize) for one in (own, theirs))
    parts = zip(*(one.split(PART_ELEMENTS) for one in rows), strict=True)
    for number, (some, others) in enumerate(parts):
        places = (some.cpu() != others).any(dim=1).nonzero().flatten()[: MAX_ELEMENTS + 1]
        found += (places + number * PART_ELEMENTS).tolist()
    return found[: MAX_ELEMENTS + 1]


def jumped(own: Tensor, theirs: Tensor, allowance: float = 0.0) -> list[int]:
    """The few elements that differ by far more than rounding has moved the others apart; none if there are many.

    Args:
        allowance: what rounding may do to single elements.
    """
    if not own.is_floating_point() or own.itemsize == 1:
        return []
    share = max(LEAST_JUMP, LEAST_UNITS * epsilon_of(own))
    found: list[int] = []
    parts = zip(
        *(one.detach().reshape(-1).split(PART_ELEMENTS) for one in (own, theirs)), strict=True
    )
    for number, (some, others) in enumerate(parts):
        places = _jumped(some.cpu().float(), others.float(), share, allowance)
        found += [number * PART_ELEMENTS + one for one in places]
    return found if len(found) <= MAX_ELEMENTS else []


def _jumped(own: Tensor, theirs: Tensor, share: float, allowance: float) -> list[int]:
    apart = (own - theirs).abs_()
    most = float(apart.max())
    if most <= share * float(theirs.abs().mean()) / 2 < math.inf:
        return []
    if not math.isfinite(most):
        is_same = (own == theirs) | (own.isnan() & theirs.isnan())
        apart = apart.nan_to_num_(math.inf, math.inf).masked_fill_(is_same, 0)
    sizes = torch.fmin(own.abs(), theirs.abs()).nan_to_num_(0, 0)
    least = sizes.clamp_(min=float(sizes.mean())).mul_(share).add_(allowance)
    if not (is_far := apart > least).any():
        return []
    usual = apart.masked_fill(is_far, 0).max()
    return (is_far & (apart > LEAST_UNITS * usual)).nonzero().flatten()[: MAX_ELEMENTS + 1].tolist()


def with_controls(indices: Sequence[int], tensor: Tensor) -> tuple[int, ...]:
    """``indices``, then others from all over the tensor."""
    spread = dict.fromkeys(tensor.numel() * at // CONTROLS for at in range(CONTROLS))
    return (*indices, *(one for one in spread if one not in indices))


def values_at(tensor: Tensor, indices: Sequence[int]) -> tuple[float, ...]:
    """None if the tensor is too small."""
    flat = tensor.detach().reshape(-1)
    if max(indices, default=0) >= len(flat):
        return ()
    numbers = (flat[one].item() for one in indices)
    return tuple(abs(one) if isinstance(one, complex) else float(one) for one in numbers)


def epsilon_of(tensor: Tensor) -> float:
    return torch.finfo(tensor.dtype).eps if tensor.is_floating_point() else 0.0
