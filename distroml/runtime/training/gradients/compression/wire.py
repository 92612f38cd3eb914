"""The sum and gather over logical shards that compression codecs use to communicate."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.buckets import Bucket
from distroml.runtime.training.gradients.layout import BucketSum
from distroml.runtime.training.gradients.reduction import Line


class Wire:
    """The sum and gather over logical shards that codecs are built from.

    All ranks must make the same calls, one at a time. The calls raise ``CollectiveBroken`` if a rank is lost.

    Args:
        exact: the sum that the job would use without compression.
    """

    def __init__(self, exact: BucketSum, line: Line, shards: LogicalShards) -> None:
        self._exact, self._line, self.shards = exact, line, shards
        self._buckets: dict[tuple[torch.dtype, tuple[torch.Size, ...]], Bucket] = {}

    def sum(self, summands: Sequence[Sequence[Tensor]], dtype: torch.dtype) -> list[Tensor]:
        """Return the sum of each summand over all shards. The results are valid until the next call.

        Args:
            summands: for each summand, one tensor per shard of this rank.
            dtype: the dtype in which the tensors are sent.
        """
        key = (dtype, tuple(rows[0].shape for rows in summands))
        if key not in self._buckets:
            forms = [_placeholder(rows[0], dtype) for rows in summands]
            self._buckets[key] = Bucket(forms, len(self.shards.mine), self.shards.count)
        bucket = self._buckets[key]
        for place, rows in enumerate(summands):
            for row, values in enumerate(rows):
                bucket.target(row, place).copy_(values)
        self._exact.reduce(bucket)
        return [bucket.gradient(place) for place in range(len(summands))]

    def gather(self, rows: Tensor) -> list[Tensor]:
        """Gather the rows of all shards in shard order, given one row per shard of this rank."""
        shards, width = self.shards, rows.shape[1]
        gathered = rows
        if shards.world_size > 1:
            gathered = rows.new_empty(shards.count, width)
            self._line.duplex.all_to_all(
                gathered.view(-1),
                rows.view(-1).repeat(shards.world_size),
                [size * width for size in shards.sizes],
                [rows.numel()] * shards.world_size,
            )
        return [gathered[row] for row in shards.packed_rows]


def _placeholder(like: Tensor, dtype: torch.dtype) -> nn.Parameter:
    """Return a parameter that defines a shape and dtype for a bucket, backed by a single element."""
    return nn.Parameter(like.new_empty((), dtype=dtype).expand(like.shape))
