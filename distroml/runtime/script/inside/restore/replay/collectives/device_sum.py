"""Summation of DDP's buckets across GPUs, in rank order and bit-identical to the host transports."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.replay.collectives.scratch import Scratch
from distroml.runtime.training.communication.collectives import Group
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.topology import Topology
from distroml.runtime.training.gradients.buckets import aligned
from distroml.runtime.training.gradients.hierarchical_sum import HierarchicalSum

LAUNCHES_PER_BUCKET = 2
"""The number of collective launches in a flat sum of one bucket. DDP itself needs one."""
MAX_FLAT_RANKS = 32
"""The largest group that may use a flat sum, in which each GPU sends to every other."""
MAX_BATCH_BYTES = 512 * 2**20
"""The size limit for a batch of pending buckets. A GPU needs free memory for about twice a batch."""


class DeviceSum:
    """An all-reduce for batches of gradient buckets on GPUs.

    It works in scratch memory, because an aborted collective leaves garbage and has to be repeated.

    Args:
        line: the group that connects the GPUs.
        hosts: the host of each rank.
    """

    def __init__(self, line: Group, device: torch.device, hosts: Sequence[Hashable]) -> None:
        self._line, size = line, line.world_size
        self._row, self._received = Scratch(device), Scratch(device)
        self._topology = Topology(hosts, LogicalShards(size, line.rank, size))
        self._hierarchical = HierarchicalSum(line, self._topology, for_devices=True, widens=False)

    @property
    def peers(self) -> set[int]:
        """The ranks with which any batch may make this one exchange messages."""
        if self._line.world_size > MAX_FLAT_RANKS:
            return self._hierarchical.peers
        return {*range(self._line.world_size)} - {self._line.rank}

    def enqueue(self, buckets: Sequence[Tensor]) -> Sequence[Tensor]:
        """Enqueue the summation of flat tensors of one dtype on the current stream, and return the sums.

        The next call overwrites the returned tensors.
        """
        size, dtype = self._line.world_size, buckets[0].dtype
        lengths = [len(bucket) for bucket in buckets]
        part = aligned(-(-sum(lengths) // size), dtype)
        row = self._row.take(size * part * dtype.itemsize).view(dtype)
        sums = torch.cat(list(buckets), out=row[: sum(lengths)])
        if blocks := hierarchical_blocks(self._topology, len(buckets)):
            self._hierarchical.reduce_rows(sums.unsqueeze(0), blocks)
        else:
            self._reduce_flat(row)
        return sums.split(lengths)

    def _reduce_flat(self, row: Tensor) -> None:
        size = self._line.world_size
        received = self._received.take(row.nbytes).view(row.dtype)
        lengths = [len(row) // size] * size
        self._line.all_to_all(received, row, lengths, lengths)
        total, *others = received.split(lengths)
        for part in others:
            total.add_(part)
        self._line.all_gather_into(row, received)  # between GPUs, only the first part is read


def hierarchical_blocks(topology: Topology, buckets: int) -> int:
    """Return the number of blocks for a hierarchical sum of a batch, or 0 to use a flat sum.

    A hierarchical sum sends less between hosts, but needs up to one launch per block and per hop, and must fit the
    batch's budget of launches. Batches grow when the links fall behind the backward pass, so it is chosen when
    bandwidth matters. With fewer blocks than links, most links would be idle.

    Above ``MAX_FLAT_RANKS`` it is always chosen. A block for each host then keeps a third of the links busy.
    """
    size = topology.shards.world_size
    saves_bytes = topology.hierarchical_bytes(size, size) < topology.flat_bytes(size)
    blocks = LAUNCHES_PER_BUCKET * buckets - len(topology.way)
    if size > MAX_FLAT_RANKS:
        return max(blocks, len(topology.hosts))
    return blocks if saves_bytes and blocks >= len(topology.hosts) - 1 else 0
