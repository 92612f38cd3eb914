"""Sums of DDP's buckets between GPUs, in the order of the ranks and with the bits that the host's transports give."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

import torch
from torch import Tensor

from distroml.runtime.script.in_place.collectives.scratch import Scratch
from distroml.runtime.training.communication.collectives import Group
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.topology import Topology
from distroml.runtime.training.gradients.buckets import aligned
from distroml.runtime.training.gradients.hierarchical_sum import HierarchicalSum

LAUNCHES_PER_BUCKET = 2
"""What a flat sum of a single bucket takes. DDP takes one."""
MAX_BATCH_BYTES = 512 * 2**20
"""Buckets that wait are summed together up to this size. A GPU needs room for about twice a batch."""


class DeviceSum:
    """Adds up batches of buckets in memory of its own, since an aborted collective leaves garbage and has to be repeated.

    Args:
        line: connects the GPUs.
        hosts: of each rank.
    """

    def __init__(self, line: Group, device: torch.device, hosts: Sequence[Hashable]) -> None:
        self._line, size = line, line.world_size
        self._row, self._received = Scratch(device), Scratch(device)
        self._topology = Topology(hosts, LogicalShards(size, line.rank, size))
        self._hierarchical = HierarchicalSum(line, self._topology, for_devices=True, widens=False)

    def enqueue(self, buckets: Sequence[Tensor]) -> Sequence[Tensor]:
        """Put the sums of flat tensors of one dtype on the current stream, and return them. The next call overwrites them."""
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
    """Return how many blocks a sum from host to host may have within the launches of a batch, or 0 if the sum is to be flat.

    That sum sends less between hosts, but takes up to a launch for each block and each stop. Batches grow when the links
    fall behind the backward pass, so it is taken when bytes matter. With fewer blocks than links, most links would be idle.
    """
    size = topology.shards.world_size
    saves_bytes = topology.hierarchical_bytes(size, size) < topology.flat_bytes(size)
    blocks = LAUNCHES_PER_BUCKET * buckets - len(topology.way)
    return blocks if saves_bytes and blocks >= len(topology.hosts) - 1 else 0
