"""Reaches the memory in which DDP sums gradients. Its reducer hands out only zeros of the same shapes."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.distributed import GradBucket
from torch.nn.parallel import DistributedDataParallel

from distroml.runtime.training import torch_compat


class _ZerosAreOriginals(torch_compat.TorchDispatchMode):
    def __torch_dispatch__(self, call: Any, _: Any, given: Any, named: Any = None) -> Any:
        is_zeros = call is torch.ops.aten.zeros_like.default
        return given[0] if is_zeros else call(*given, **(named or {}))


def buckets_of(wrapper: DistributedDataParallel) -> list[GradBucket]:
    """Return a wrapper's own buckets, or none if torch cannot show them."""
    if not hasattr(wrapper, "reducer"):  # all its sums are delayed
        return []
    try:
        with _ZerosAreOriginals():
            return [*torch_compat.zeros_like_buckets(wrapper.reducer)]
    except RuntimeError:  # the bucket of a sparse gradient has no tensor
        return []


def views_of(wrapper: DistributedDataParallel) -> dict[Tensor, Tensor]:
    """Return the part of a bucket that ``gradient_as_bucket_view`` makes each parameter's gradient."""
    views = {}
    for bucket in buckets_of(wrapper) if wrapper.gradient_as_bucket_view else ():
        buffer, offset = bucket.buffer(), 0
        for parameter in bucket.parameters():
            if parameter.dtype == buffer.dtype:
                strides = torch.empty_like(parameter, device="meta").stride()
                views[parameter] = buffer.as_strided(parameter.shape, strides, offset)
            offset += parameter.numel()
    return views
