"""A host-by-host gradient sum that is bitwise identical to the flat sum in shard order.

Adding up per-host subtotals would round differently. Instead, one running sum passes from host to host, each host adds
its shards, and the result is sent back to all hosts. A bucket is split into *stripes*, so that all ranks of a host
share the work. Stripes are split into pipelined *blocks*, so that all links are busy at once. On an accelerator, the
work is only queued on the current stream.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from distroml.runtime.training.communication.collectives import TAGS, Group, summing_dtype
from distroml.runtime.training.communication.topology import Topology
from distroml.runtime.training.gradients.buckets import Bucket, aligned

BLOCK_BYTES = 512 * 1024
DEVICE_BLOCK_BYTES = 8 * 1024 * 1024
"""The GPU block size for two hosts. Each block costs an NCCL launch; longer routes use smaller ones to stay busy."""
MAX_BLOCKS = 32
TAG = TAGS - 1
"""A dedicated message tag, since this sum runs in a thread concurrently with the backward pass."""


@dataclass
class _Stripe:
    """The slice of a bucket that this rank sums for its host, with each tensor split into blocks."""

    number: int
    shards: dict[int, tuple[Tensor, ...]]
    running: tuple[Tensor, ...]
    total: tuple[Tensor, ...]
    add: Callable[..., Tensor]


class HierarchicalSum:
    """A bucket sum that passes a running sum from host to host in shard order, one bucket at a time.

    Args:
        for_devices: whether to use aligned, larger messages, which suit GPUs.
        widens: whether to accumulate half-precision values in float32. Otherwise each addition rounds to half
            precision.
    """

    def __init__(
        self, group: Group, topology: Topology, *, for_devices: bool = False, widens: bool = True
    ) -> None:
        self._group, self._topology, self._aligns = group, topology, for_devices
        self._widens = widens
        device_bytes = DEVICE_BLOCK_BYTES // max(1, len(topology.hosts) - 1)
        self._block_bytes = max(BLOCK_BYTES, device_bytes) if for_devices else BLOCK_BYTES
        self._stripes = max(map(len, topology.hosts))
        self._adders = [_adder(topology.neighbours, stripe) for stripe in range(self._stripes)]
        self._mine = [stripe for stripe, rank in enumerate(self._adders) if rank == group.rank]
        self._stops = [i for i, stop in enumerate(topology.way) if group.rank in stop.ranks]
        self._scratch: dict[tuple[int, int | None, torch.dtype], Tensor] = {}

    @property
    def peers(self) -> set[int]:
        """The ranks with which this one exchanges messages: those of its host, and its like on the adjacent hosts."""
        way = self._topology.way
        adjacent = [
            way[at] for stop in self._stops for at in (stop - 1, stop + 1) if 0 <= at < len(way)
        ]
        beyond = {_adder(stop.ranks, stripe) for stop in adjacent for stripe in self._mine}
        return {*self._topology.neighbours, *beyond} - {self._group.rank}

    def reduce(self, bucket: Bucket) -> None:
        """Sum ``bucket`` over all logical shards into its first row.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        self.reduce_rows(bucket.rows[: len(self._topology.shards.mine), : bucket.count])

    def reduce_rows(
        self, rows: Tensor, max_blocks: int = MAX_BLOCKS, add: Callable[..., Tensor] = torch.add
    ) -> None:
        """Sum ``rows``, one per shard of this rank, over all ranks into the first row.

        Args:
            add: the elementwise function, for reductions other than a sum.
        """
        cut = rows.split(self._sizes(rows[0], self._stripes), dim=1)
        totals = tuple(stripe[0] for stripe in cut)
        blocks = min(max_blocks, -(-totals[0].nbytes // self._block_bytes))
        stripes = []
        for number, shards in self._collect(cut).items():
            total = totals[number]
            sizes = self._sizes(total, blocks)
            parts = {shard: values.split(sizes) for shard, values in shards.items()}
            running = self._memory(number, None, total)
            stripes.append(_Stripe(number, parts, running.split(sizes), total.split(sizes), add))
        for turn in range(self._stops[0] - 1, self._stops[-1] + blocks):
            self._take_turn(turn, stripes, range(blocks))
        self._spread(totals)

    def _sizes(self, row: Tensor, count: int) -> list[int]:
        """Return the lengths of the ``count`` parts into which a row is cut."""
        if not self._aligns:
            return [len(row) // count + (at < len(row) % count) for at in range(count)]
        most = aligned(-(-len(row) // count), row.dtype)
        return [min(most, max(0, len(row) - at * most)) for at in range(count)]

    def _collect(self, cut: tuple[Tensor, ...]) -> dict[int, dict[int, Tensor]]:
        """Exchange stripes within the host, and return those that this rank sums, by stripe and shard."""
        shards = self._topology.shards
        owners = {
            shard: rank for rank in self._topology.neighbours for shard in shards.of_rank(rank)
        }
        received = {
            stripe: {shard: self._memory(stripe, shard, cut[stripe][0]) for shard in owners}
            for stripe in self._mine
        }
        self._group.enqueue(
            [(row, rank) for stripe, rank in enumerate(self._adders) for row in cut[stripe]],
            [
                (received[stripe][shard], rank)
                for stripe in received
                for shard, rank in owners.items()
            ],
            TAG,
        )
        return received

    def _take_turn(self, turn: int, stripes: list[_Stripe], blocks: range) -> None:
        """Run one round of the pipeline: add to the blocks at this host, forward them, and receive the next ones.

        Block b reaches entry s of the route (``Topology.way``) in round b + s.
        """
        way = self._topology.way
        sends, receives = [], []
        for stop in self._stops:
            block = turn - stop
            for stripe in stripes:
                if block in blocks:
                    self._add(stripe, stop, block)
                if block in blocks and stop + 1 < len(way):
                    to = _adder(way[stop + 1].ranks, stripe.number)
                    sends.append((self._leaving(stripe, stop)[block], to))
                if block + 1 in blocks and stop > 0:
                    source = _adder(way[stop - 1].ranks, stripe.number)
                    receives.append((self._leaving(stripe, stop - 1)[block + 1], source))
        self._group.enqueue(sends, receives, TAG)

    def _add(self, stripe: _Stripe, stop: int, block: int) -> None:
        running = stripe.running[block]
        for shard in self._topology.way[stop].shards:
            if shard == 0:
                running.copy_(stripe.shards[shard][block])
            else:
                stripe.add(running, stripe.shards[shard][block], out=running)
        if stop == self._topology.last_adding:
            stripe.total[block].copy_(running)

    def _leaving(self, stripe: _Stripe, stop: int) -> tuple[Tensor, ...]:
        return stripe.running if stop < self._topology.last_adding else stripe.total

    def _spread(self, totals: tuple[Tensor, ...]) -> None:
        others = [rank for rank in self._topology.neighbours if rank != self._group.rank]
        self._group.enqueue(
            [(totals[stripe], rank) for stripe in self._mine for rank in others],
            [(totals[stripe], rank) for stripe, rank in enumerate(self._adders) if rank in others],
            TAG,
        )

    def _memory(self, stripe: int, shard: int | None, like: Tensor) -> Tensor:
        """Return scratch memory for a stripe of a shard, or of the running sum if ``shard`` is None. Buckets share it."""
        dtype = summing_dtype(like.dtype) if shard is None and self._widens else like.dtype
        key = (stripe, shard, dtype)
        if key not in self._scratch or len(self._scratch[key]) < len(like):
            self._scratch[key] = torch.empty_like(like, dtype=dtype)
        return self._scratch[key][: len(like)]


def _adder(ranks: list[int], stripe: int) -> int:
    """Return the rank, among those of one host, that sums ``stripe``."""
    return ranks[stripe % len(ranks)]
