"""Gradient buckets: the flat buffers in which ranks exchange gradients.

A parameter's place is fixed by the model alone. Each bucket has one row per logical shard of this rank, since
gradients of different shards must not be added before those of lower shards on other ranks have been.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable
from itertools import pairwise

import torch
from torch import Tensor, nn

from distroml.runtime.training.torch_compat import storage_id, storage_use_count

BUCKET_BYTES = 25 * 1024 * 1024
"""The target size of a bucket. Up to this size, all_to_all is as fast as all-reduce."""
FIRST_BUCKET_BYTES = 1024 * 1024
"""The size of the first bucket, which is small so that the exchange starts early in the backward pass."""
ALIGNMENT_BYTES = 16
"""NCCL copies a message byte by byte unless it begins at a multiple of this."""
KERNEL_ALIGNMENT_BYTES = 256
"""A kernel may choose its order of additions by a tensor's address, modulo this at most."""


class Bucket:
    """A flat buffer for the gradients of several parameters of one dtype, plus one marker element summed with them.

    Args:
        rows: the number of logical shards of this rank.
        slack: the maximum number of equal, aligned parts that a row is split into. Rows are padded to allow that.
    """

    rows: Tensor
    """One row per local shard. The first receives the sum over all shards, which becomes the parameters' gradients."""
    arrived: Tensor
    """The memory that holds each shard's own gradients: ``rows``, or memory shared with other ranks."""

    def __init__(self, parameters: list[nn.Parameter], rows: int, slack: int) -> None:
        self.parameters = parameters
        self._spans: list[tuple[int, int]] = []
        at = 0
        for parameter in parameters:
            size = parameter.numel() * (2 if parameter.is_complex() else 1)
            self._spans.append((at, at + size))
            at += size
        self.count = at + 1
        """The number of elements of a row that are exchanged."""
        like = parameters[0]
        self._dtype = like.dtype.to_real() if like.is_complex() else like.dtype
        width = aligned(self.count + slack * aligned(1, self._dtype), self._dtype)
        self._shape = rows, width
        self._arrival: Tensor | None = None
        self._take_memory()

    def _take_memory(self) -> None:
        self.rows = torch.zeros(self._shape, dtype=self._dtype, device=self.parameters[0].device)
        self._sums = self._views_of(self.rows[0])
        if self._arrival is None:
            self.arrived = self.rows
            self._targets = [self._views_of(row) for row in self.rows]
        self._references = self._count_references()

    def arrive_in(self, memory: Tensor) -> None:
        """Store arriving gradients in ``memory`` from now on, one row per shard, and copy the existing ones there."""
        self._arrival = self.arrived = memory
        memory[:, : self.count].copy_(self.rows[:, : self.count])
        self._targets = [self._views_of(row) for row in memory]
        self._references = self._count_references()

    def _views_of(self, row: Tensor) -> list[Tensor]:
        return [self._view(row, place) for place in range(len(self.parameters))]

    def leave_to_holders(self) -> None:
        """Switch to new memory if somebody still holds gradients of an earlier exchange, so that those do not change."""
        if self._count_references() != self._references:
            self._take_memory()

    def _count_references(self) -> list[int]:
        """Return the reference counts of the bucket's storage and of the views handed out as gradients."""
        storage = self.rows.untyped_storage()
        uses = storage_use_count(storage_id(storage))
        return [uses, *map(sys.getrefcount, self._sums)]

    @property
    def size_bytes(self) -> int:
        """Size of one shard's gradients."""
        return self.count * self.rows.element_size()

    def target(self, row: int, place: int) -> Tensor:
        """Return the view that receives the gradient of the parameter at index ``place``, for local shard ``row``.

        The view has the strides that autograd gives the gradient.
        """
        return self._targets[row][place]

    def gradient(self, place: int) -> Tensor:
        """Return the gradient of the parameter at index ``place``, summed over all shards."""
        return self._sums[place]

    def mark(self, value: float) -> None:
        """Set the marker, an extra element after each row's gradients that is summed with them into ``marked``."""
        self.arrived[:, self.count - 1].fill_(value)

    @property
    def marked(self) -> Tensor:
        """The marker element, summed over all shards."""
        return self.rows[0, self.count - 1]

    def largest(self) -> Tensor:
        """Return the largest magnitude in the sum, or NaN if the sum contains one."""
        largest: Tensor = torch.linalg.vector_norm(self.rows[0, : self.count], math.inf)
        return largest

    def _view(self, row: Tensor, place: int) -> Tensor:
        parameter, (begin, end) = self.parameters[place], self._spans[place]
        flat = row[begin:end]
        if parameter.is_complex():
            flat = torch.view_as_complex(flat.view(-1, 2))
        # Optimizers that work on flat memory need a gradient to have the same memory layout as its parameter.
        strides = torch.empty_like(parameter, device="meta").stride()
        return flat.as_strided(parameter.shape, strides)


def aligned(elements: int, dtype: torch.dtype) -> int:
    """Round up a number of elements to a multiple of ``ALIGNMENT_BYTES``."""
    unit = ALIGNMENT_BYTES // dtype.itemsize
    return -(-elements // unit) * unit


def even(elements: int) -> int:
    """Round up a row's width so that no complex number straddles two rows."""
    return elements + elements % 2


def make_buckets(
    parameters: Iterable[nn.Parameter], rows: int, slack: int, *, by_layer: bool = False
) -> list[Bucket]:
    """Group parameters into buckets in reverse order, which is roughly the order of the backward pass.

    Args:
        rows, slack: see ``Bucket``.
        by_layer: whether to move biases and norms at the end of a bucket into the next one, with their weight.
            Otherwise a full bucket waits through the next layer's backward pass for a bias, or those few bytes need
            their own exchange.
    """
    groups = _groups_by_size(reversed(list(parameters)))
    if by_layer:
        for group, following in pairwise(groups):
            if _kind(group[-1]) == _kind(following[0]):
                _move_trailing_vectors(group, following)
    return [Bucket(group, rows, slack) for group in groups if group]


def _groups_by_size(parameters: Iterable[nn.Parameter]) -> list[list[nn.Parameter]]:
    groups: list[list[nn.Parameter]] = []
    room_bytes = 0
    for parameter in parameters:
        if not groups or parameter.nbytes > room_bytes or _kind(parameter) != _kind(groups[-1][0]):
            room_bytes = BUCKET_BYTES if groups else FIRST_BUCKET_BYTES
            groups.append([])
        groups[-1].append(parameter)
        room_bytes -= parameter.nbytes
    return groups


def _move_trailing_vectors(group: list[nn.Parameter], following: list[nn.Parameter]) -> None:
    """Move the small 1-d parameters at the end of ``group`` to the start of ``following``.

    Nothing moves if a gradient's memory alignment would change, since that can change how kernels round.
    """
    cut = len(group)
    while cut and group[cut - 1].dim() <= 1:
        cut -= 1
    kept_bytes = sum(parameter.nbytes for parameter in group[:cut])
    moved_bytes = sum(parameter.nbytes for parameter in group[cut:])
    keeps_alignment = math.gcd(kept_bytes, moved_bytes) % KERNEL_ALIGNMENT_BYTES == 0
    if keeps_alignment and moved_bytes <= FIRST_BUCKET_BYTES:
        following[:0] = group[cut:]
        del group[cut:]


def _kind(parameter: nn.Parameter) -> tuple[torch.dtype, torch.device]:
    return parameter.dtype, parameter.device
