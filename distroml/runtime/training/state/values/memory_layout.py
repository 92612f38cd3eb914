"""How tensors lie in memory: their bytes say nothing of it, and the next step may depend on it.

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
    """Those of a new tensor: row by row."""
    strides, step = [], 1
    for size in reversed(shape):
        strides.append(step)
        step *= max(size, 1)
    return tuple(reversed(strides))


def kept_strides(tensor: Tensor) -> tuple[int, ...]:
    """Its strides, or the usual ones where it is a slice of something much larger, which is not to come back with it."""
    if tensor.layout != torch.strided:
        return ()
    if tensor.is_contiguous():
        return tensor.stride()
    sizes = list(zip(tensor.shape, tensor.stride(), strict=True))
    places = math.prod(size for size, stride in sizes if stride)
    extent = 1 + sum((size - 1) * stride for size, stride in sizes)
    return tensor.stride() if extent <= MAX_GAPS * places else usual_strides(tensor.shape)


def laid_out(tensor: Tensor, strides: Sequence[int]) -> Tensor:
    """``tensor`` with these strides: itself where it has them, else a copy."""
    if tensor.stride() == tuple(strides):
        return tensor
    made = torch.empty_strided(
        tensor.shape, tuple(strides), dtype=tensor.dtype, device=tensor.device
    )
    with torch.no_grad():
        once(made).copy_(once(tensor, strides))
    return made


def once(tensor: Tensor, strides: Sequence[int] | None = None) -> Tensor:
    """``tensor`` without the repetitions that ``expand`` has made: each place in memory once."""
    for dim, stride in enumerate(strides or tensor.stride()):
        if stride == 0 and tensor.shape[dim] > 1:
            tensor = tensor.narrow(dim, 0, 1)
    return tensor


def is_spread(tensor: Tensor) -> bool:
    """Whether several of its elements are one place in memory, as ``expand`` makes them."""
    if tensor.layout != torch.strided or is_lazy(tensor):
        return False
    return once(tensor).shape != tensor.shape
