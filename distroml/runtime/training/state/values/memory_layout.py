"""Preserves tensor strides, which serialized bytes lose and exact results may depend on.

A fused optimizer pairs the elements of a parameter and its slots by their places in memory, and a sum over a transposed
tensor adds in another order.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

MAX_GAPS = 4
"""Memory that a tensor may span, as a multiple of what its elements need, for its strides to be
preserved."""


def usual_strides(shape: Sequence[int]) -> tuple[int, ...]:
    """Return the strides of a contiguous row-major tensor of this shape."""
    strides, step = [], 1
    for size in reversed(shape):
        strides.append(step)
        step *= max(size, 1)
    return tuple(reversed(strides))


def kept_strides(tensor: Tensor) -> tuple[int, ...]:
    """Return the strides to save for a tensor: its own, or contiguous ones if it slices a much larger tensor."""
    if tensor.layout != torch.strided:
        return ()
    if tensor.is_contiguous():
        return tensor.stride()
    sizes = list(zip(tensor.shape, tensor.stride(), strict=True))
    places = math.prod(size for size, stride in sizes if stride)
    extent = 1 + sum((size - 1) * stride for size, stride in sizes)
    return tensor.stride() if extent <= MAX_GAPS * places else usual_strides(tensor.shape)


def laid_out(tensor: Tensor, strides: Sequence[int]) -> Tensor:
    """Return ``tensor`` with the given strides, copying it only if necessary."""
    if tensor.stride() == tuple(strides):
        return tensor
    result = torch.empty_strided(
        tensor.shape, tuple(strides), dtype=tensor.dtype, device=tensor.device
    )
    with torch.no_grad():
        once(result).copy_(once(tensor, strides))
    return result


def once(tensor: Tensor, strides: Sequence[int] | None = None) -> Tensor:
    """Return a view with expanded (stride 0) dimensions narrowed to size 1, so that it can be written to."""
    for dim, stride in enumerate(strides or tensor.stride()):
        if stride == 0 and tensor.shape[dim] > 1:
            tensor = tensor.narrow(dim, 0, 1)
    return tensor


def is_spread(tensor: Tensor) -> bool:
    """Return whether a tensor has an expanded dimension, whose elements share one memory location."""
    if tensor.layout != torch.strided or is_lazy(tensor):
        return False
    return once(tensor).shape != tensor.shape
