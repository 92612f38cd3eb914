"""Finds the individual elements in which two copies of a tensor differ."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from distroml.runtime.training.health.holders.evidence import CONTROLS, MAX_ELEMENTS
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

LEAST_JUMP = 0.01
"""The smallest difference that counts as corruption rather than rounding.

It is relative to the element's magnitude, or to the tensor's mean magnitude if that is larger.
"""
LEAST_UNITS = 16
"""The factor by which corruption must exceed both the dtype's epsilon and the other elements' largest difference."""
PART_ELEMENTS = 2**22
"""The number of elements compared at once, which bounds the memory needed."""


def differing(own: Tensor, theirs: Tensor) -> list[int]:
    """Return the indices of the first elements whose bits differ, at most ``MAX_ELEMENTS + 1``."""
    if (own.shape, own.dtype) != (theirs.shape, theirs.dtype):
        return []
    indices: list[int] = []
    rows = (flat_bytes(tensor.detach()).view(-1, own.itemsize) for tensor in (own, theirs))
    parts = zip(*(table.split(PART_ELEMENTS) for table in rows), strict=True)
    for number, (some, others) in enumerate(parts):
        places = (some.cpu() != others).any(dim=1).nonzero().flatten()[: MAX_ELEMENTS + 1]
        indices += (places + number * PART_ELEMENTS).tolist()
    return indices[: MAX_ELEMENTS + 1]


def jumped(own: Tensor, theirs: Tensor, allowance: float = 0.0) -> list[int]:
    """Return the indices of elements that differ far more than rounding explains, or none if there are many.

    Args:
        allowance: the additional absolute difference that rounding may cause in a single element.
    """
    if not own.is_floating_point() or own.itemsize == 1:
        return []
    share = max(LEAST_JUMP, LEAST_UNITS * epsilon_of(own))
    indices: list[int] = []
    parts = zip(
        *(tensor.detach().reshape(-1).split(PART_ELEMENTS) for tensor in (own, theirs)), strict=True
    )
    for number, (some, others) in enumerate(parts):
        places = _jumped(some.cpu().float(), others.float(), share, allowance)
        indices += [number * PART_ELEMENTS + index for index in places]
    return indices if len(indices) <= MAX_ELEMENTS else []


def _jumped(own: Tensor, theirs: Tensor, share: float, allowance: float) -> list[int]:
    distances = (own - theirs).abs_()
    most = float(distances.max())
    if most <= share * float(theirs.abs().mean()) / 2 < math.inf:
        return []
    if not math.isfinite(most):
        is_same = (own == theirs) | (own.isnan() & theirs.isnan())
        distances = distances.nan_to_num_(math.inf, math.inf).masked_fill_(is_same, 0)
    sizes = torch.fmin(own.abs(), theirs.abs()).nan_to_num_(0, 0)
    least = sizes.clamp_(min=float(sizes.mean())).mul_(share).add_(allowance)
    if not (is_far := distances > least).any():
        return []
    usual = distances.masked_fill(is_far, 0).max()
    return (
        (is_far & (distances > LEAST_UNITS * usual))
        .nonzero()
        .flatten()[: MAX_ELEMENTS + 1]
        .tolist()
    )


def with_controls(indices: Sequence[int], tensor: Tensor) -> tuple[int, ...]:
    """Return ``indices``, followed by evenly spaced indices of ``tensor`` that serve as a baseline for noise."""
    spread = dict.fromkeys(tensor.numel() * at // CONTROLS for at in range(CONTROLS))
    return (*indices, *(index for index in spread if index not in indices))


def values_at(tensor: Tensor, indices: Sequence[int]) -> tuple[float, ...]:
    """Return the elements at the flat ``indices`` as floats, or an empty tuple if any is out of range."""
    flat = tensor.detach().reshape(-1)
    if max(indices, default=0) >= len(flat):
        return ()
    numbers = (flat[index].item() for index in indices)
    return tuple(
        abs(number) if isinstance(number, complex) else float(number) for number in numbers
    )


def epsilon_of(tensor: Tensor) -> float:
    return torch.finfo(tensor.dtype).eps if tensor.is_floating_point() else 0.0
