"""Sums gradients in shard order, with a bitwise identical result for any number of ranks and any bucket layout.

Every element is computed as ((shard 0 + shard 1) + shard 2) + …, an order that an all-reduce does not guarantee. For a
large bucket, an all-to-all sends each rank one slice of every shard, the rank adds those, and an all-gather distributes
the sums. For a small bucket, every rank gathers and adds all shards, which takes one exchange instead of two. Ranks on
a single host sum large buckets in shared memory (``host_sum``). Ranks on several hosts may sum them host by host
(``sum_choice``).

``FastSum`` trades bitwise reproducibility for speed. Each rank first adds its own shards and sends only their sum.
Buckets that are on an accelerator, or too large for an all-to-all, are all-reduced.
"""

from __future__ import annotations

import torch
from torch import Tensor

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.same_host import HostLine
from distroml.runtime.training.communication.collectives import Group, summing_dtype
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.buckets import BUCKET_BYTES, Bucket, aligned
from distroml.runtime.training.gradients.host_sum import HostSum
from distroml.runtime.training.gradients.sum_choice import DeviceSumChoice, SumChoice
from distroml.runtime.training.state import arithmetic_flags

SMALL_BYTES = 256 * 1024
"""The bucket size up to which latency matters more than bandwidth."""
ALIGNMENT = 8


Line = Group
"""The transport for buckets: a generation's ``RankGroup`` or ``DeviceGroup``, or a subgroup of one."""


class OrderedSum:
    """Sums buckets over all logical shards in shard order, reusing its scratch memory across steps."""

    def __init__(self, line: Line, shards: LogicalShards) -> None:
        self._line, self._shards = line, shards
        self._cuts_for_devices = arithmetic_flags.cuts_for_devices()
        self._short_line = HostLine.of(line) if isinstance(line, RankGroup) else line
        self._scratch: dict[tuple[int | torch.dtype, str], Tensor] = {}
        """Scratch buffers, keyed by (bucket id, use) for small buckets and by (dtype, use) for large ones."""
        self._on_host: dict[int, HostSum] = {}
        """The sums of the buckets that go through shared memory."""
        self._has_no_shared_memory = not isinstance(line, RankGroup)
        """Whether the ranks are known to share no memory."""
        self._between_hosts = SumChoice(line, shards)
        self._between_devices = DeviceSumChoice(line, shards, for_devices=self._cuts_for_devices)

    def reduce(self, bucket: Bucket) -> None:
        """Sum ``bucket`` over all logical shards into its first row.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        if self._shards.world_size == 1:
            _add_in_order(bucket.rows[: len(self._shards.mine), : bucket.count])
        elif not bucket.rows.is_cpu and self._between_devices.spans_hosts:
            self._between_devices.reduce(bucket, self._reduce_large)
        elif bucket.size_bytes <= SMALL_BYTES:
            self._reduce_small(bucket)
        elif not bucket.rows.is_cpu:
            self._reduce_large(bucket)
        elif not self.reduce_on_host(bucket):
            self._between_hosts.reduce(bucket, self._reduce_large)

    def reduce_on_host(self, bucket: Bucket) -> bool:
        """Sum ``bucket`` through shared memory, and return False if the ranks share none."""
        if self._has_no_shared_memory:
            return False
        host_sum = self._on_host.get(id(bucket))
        if host_sum is None:
            assert isinstance(self._line, RankGroup)  # other groups never share memory
            host_sum = HostSum.of(self._line, self._shards, bucket)
            if host_sum is None:
                self._has_no_shared_memory = True
                return False
            self._on_host[id(bucket)] = host_sum
        host_sum.reduce(bucket)
        return True

    def reduce_with_note(self, bucket: Bucket, notes: Tensor) -> Tensor:
        """Sum a small bucket, and gather each shard's note (loss, counts and flags) in the same exchange.

        Args:
            notes: uint8 of shape [shards of this rank, note size], a multiple of ``ALIGNMENT``.

        Returns:
            The notes of all shards, uint8 of shape [shards, note size]; valid until the next exchange.
        """
        note_bytes, end = notes.shape[1], notes.shape[1] + bucket.size_bytes
        width = -(-end // ALIGNMENT) * ALIGNMENT
        if self._cuts_for_devices and not bucket.rows.is_cpu:
            width = aligned(width, torch.uint8)
        shards = self._shards
        world = shards.world_size
        copies = self._memory(bucket, "copies", world * shards.most * width, torch.uint8)
        packed = copies[: shards.most * width].view(-1, width)
        for place in range(len(shards.mine)):
            if note_bytes:
                packed[place, :note_bytes].copy_(notes[place])
            row = bucket.rows[place, : bucket.count]
            packed[place, note_bytes:end].copy_(row.view(torch.uint8))
        gathered = self._memory(bucket, "gathered", copies.numel(), torch.uint8)
        self._short_line.all_gather_into(gathered, _first_for_all(copies.view(world, -1)))
        rows = gathered.view(-1, width)
        if not shards.is_one_to_one:
            rows = _picked(rows, shards.padded_rows)
        values = rows[:, note_bytes:end].view(bucket.rows.dtype)
        bucket.rows[0, : bucket.count].copy_(_add_in_order(values))
        return rows[:, :note_bytes]

    def _reduce_small(self, bucket: Bucket) -> None:
        nothing = torch.empty((len(self._shards.mine), 0), dtype=torch.uint8)
        self.reduce_with_note(bucket, nothing)

    def _reduce_large(self, bucket: Bucket) -> None:
        shards, line = self._shards, self._line.duplex
        world, own = shards.world_size, len(shards.mine)
        part = -(-bucket.count // world)
        if self._cuts_for_devices and not bucket.rows.is_cpu:
            part = aligned(part, bucket.rows.dtype)
        if own == 1:
            sent = bucket.rows[0, : part * world]
        else:  # by destination first
            sent = self._common_memory(bucket, "sent", own * part * world)
            by_rank = bucket.rows[:own, : part * world].view(own, world, part).transpose(0, 1)
            sent.view(world, own, part).copy_(by_rank)
        received = self._common_memory(bucket, "received", shards.count * part)
        line.all_to_all(
            received, sent, [size * part for size in shards.sizes], [own * part] * world
        )
        parts = received.view(shards.count, part)
        by_rank = parts.unbind()
        total = _add_in_order([by_rank[row] for row in shards.packed_rows])
        if shards.packed_rows[0] != 0:
            parts[0].copy_(total)
        line.all_gather_into(bucket.rows[0, : part * world], _first_for_all(parts[:world]))

    def _memory(self, bucket: Bucket, use: str, size: int, dtype: torch.dtype) -> Tensor:
        """Return a cached scratch buffer for ``bucket``, since fresh memory costs more than the copy into it."""
        key = (id(bucket), use)
        if key not in self._scratch or self._scratch[key].numel() != size:
            self._scratch[key] = torch.zeros(size, dtype=dtype, device=bucket.rows.device)
        return self._scratch[key]

    def _common_memory(self, bucket: Bucket, use: str, size: int) -> Tensor:
        """Return a scratch buffer shared by all large buckets, which are reduced one at a time on one stream."""
        key = (bucket.rows.dtype, use)
        if key not in self._scratch or len(self._scratch[key]) < size:
            self._scratch.pop(key, None)  # before the larger one is allocated
            self._scratch[key] = bucket.rows.new_zeros(size)
        return self._scratch[key][:size]


class FastSum:
    """A faster alternative to ``OrderedSum`` whose rounding depends on the number of ranks."""

    def __init__(self, line: Line, shards: LogicalShards) -> None:
        self._line = line
        world = shards.world_size
        self._of_ranks = OrderedSum(line, LogicalShards(world, shards.rank, world))

    def reduce(self, bucket: Bucket) -> None:
        """Sum ``bucket`` into its first row: first over this rank's shards, and then across ranks."""
        own = _add_in_order(bucket.arrived[:, : bucket.count])
        if not own.is_cpu and self._line.world_size > 1 and arithmetic_flags.cuts_for_devices():
            self._line.all_reduce(own)
        elif bucket.size_bytes <= BUCKET_BYTES:
            self._of_ranks.reduce(bucket)
        elif not self._of_ranks.reduce_on_host(bucket):
            self._line.all_reduce(own)


def _picked(rows: Tensor, indices: list[int]) -> Tensor:
    """Return ``rows[indices]``, without the host wait that uploading indices to an accelerator would cause."""
    return rows[indices] if rows.is_cpu else torch.stack([rows[index] for index in indices])


def _first_for_all(rows: Tensor) -> Tensor:
    """Copy the first row into all the others, and return the rows."""
    rows[1:].copy_(rows[0].expand_as(rows[1:]))
    return rows


def _add_in_order(rows: Tensor | list[Tensor]) -> Tensor:
    """Sum the rows from first to last into the first row, and return it."""
    total = rows[0]
    if len(rows) > 1 and summing_dtype(total.dtype) != total.dtype:
        exact = total.float()
        for row in rows[1:]:
            exact.add_(row)
        return total.copy_(exact)
    for row in rows[1:]:
        total.add_(row)
    return total
