"""Sums gradients through shared memory when all ranks are on one host.

The sum needs two barriers (``backends.same_host``). Between them, each rank adds up its own slice of every shard's
gradients. After the second barrier, every rank copies the whole sum. A rank may overwrite its gradients only after the
second barrier, and its slice of the sum only after the first barrier of the next exchange.
"""

from __future__ import annotations

import torch
from torch import Tensor

from distroml.runtime.datasets.order.permutation import rank_slice
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.same_host import HostLine
from distroml.runtime.training.communication.backends.shared_memory import share
from distroml.runtime.training.communication.collectives import summing_dtype
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.buckets import Bucket, even

BLOCK_ELEMENTS = 65_536
"""Elements that are added up at a time, so that they stay in the CPU cache."""


class HostSum:
    """Sums one bucket through shared memory, when all ranks are on one host.

    Args:
        pieces: each rank's shared segment, which holds its shards' gradients and then its part of the sum.
    """

    def __init__(
        self, group: RankGroup, shards: LogicalShards, bucket: Bucket, pieces: list[Tensor]
    ) -> None:
        self._group, self._line = group, HostLine.of(group)
        width, dtype = even(bucket.count), bucket.rows.dtype
        self._spans = [
            rank_slice(bucket.count, rank, shards.world_size) for rank in range(shards.world_size)
        ]
        by_rank: list[Tensor] = []
        self._sums: list[Tensor] = []
        for rank, (piece, size) in enumerate(zip(pieces, shards.sizes, strict=True)):
            values = piece.view(dtype)
            rows = values[: size * width].view(size, width)
            by_rank += rows
            self._sums.append(values[shards.most * width :])
            if rank == shards.rank:
                self._own = rows
        self._rows = [by_rank[row] for row in shards.packed_rows]
        """The gradients of all shards, in order."""
        self._in_place = len(bucket.rows) == len(self._own)
        """Whether gradients arrive directly in shared memory. If not, the bucket's first row has this rank's local sum.
        """
        if self._in_place:
            bucket.arrive_in(self._own)

    @classmethod
    def of(cls, group: RankGroup, shards: LogicalShards, bucket: Bucket) -> HostSum | None:
        """Create the sum for a filled ``bucket``, or return None if the ranks share no memory. This is a collective
        call.
        """
        part = -(-bucket.count // shards.world_size)
        size_bytes = (shards.most * even(bucket.count) + part) * bucket.rows.element_size()
        pieces = share(group, size_bytes)
        return None if pieces is None else cls(group, shards, bucket, pieces)

    def reduce(self, bucket: Bucket) -> None:
        """Sum ``bucket`` over all logical shards into its first row.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        if not self._in_place:
            self._own[0].copy_(bucket.arrived[0, : self._own.shape[1]])
        self._line.barrier()
        begin, end = self._spans[self._group.rank]
        own = self._sums[self._group.rank]
        for first in range(begin, end, BLOCK_ELEMENTS):
            last = min(end, first + BLOCK_ELEMENTS)
            add_up([row[first:last] for row in self._rows], own[first - begin : last - begin])
        read = [len(self._own) * (last - first) + end - begin for first, last in self._spans]
        self._group.count_parts(own, read)
        self._line.barrier()
        for (first, last), total in zip(self._spans, self._sums, strict=True):
            bucket.rows[0, first:last].copy_(total[: last - first])


def add_up(rows: list[Tensor], total: Tensor) -> None:
    """Write ((row 0 + row 1) + row 2) + … to ``total``."""
    if len(rows) == 1:
        total.copy_(rows[0])
        return
    wide = summing_dtype(total.dtype) != total.dtype
    result = rows[0].float().add_(rows[1]) if wide else torch.add(rows[0], rows[1], out=total)
    for row in rows[2:]:
        result.add_(row)
    if wide:
        total.copy_(result)
