"""Chooses between the flat and the hierarchical sum for ranks on several hosts, by measuring both.

Both give bitwise identical results. So they are timed on the job's own gradients, with no traffic for probes, and the choice may differ
from one generation to the next.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable
from typing import NamedTuple

import torch

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.communication.collectives import Group, summing_dtype
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.topology import Topology
from distroml.runtime.training.gradients.buckets import Bucket
from distroml.runtime.training.gradients.hierarchical_sum import HierarchicalSum

MEASURE_AFTER = 3
"""Sums of a bucket that are flat and not timed, so that measuring is no part of a recovery."""
TRIALS = 3
"""Of each kind; the fastest one counts."""
TOLERANCE = 1.1
"""The hierarchical sum may take this much longer: it leaves more of the network to others."""

Reduce = Callable[[Bucket], None]


class Cost(NamedTuple):
    """Of one sum of a bucket."""

    time_s: float
    between_hosts_bytes: int

    def __str__(self) -> str:
        return (
            f"{1000 * self.time_s:.1f} ms and {self.between_hosts_bytes / 1e6:.1f} MB between hosts"
        )


def choose(flat: Cost, hierarchical: Cost) -> tuple[bool, str]:
    """Whether to sum hierarchically, and why."""
    if hierarchical.time_s <= TOLERANCE * flat.time_s:
        return True, f"the largest bucket takes {hierarchical}; flat, it takes {flat}"
    return False, f"the largest bucket takes {flat}; hierarchically, it takes {hierarchical}"


class SumChoice:
    """Reduces large buckets in the better way. All ranks see the same buckets and measurements, and so choose alike."""

    def __init__(self, group: Group, shards: LogicalShards) -> None:
        self._group, self._shards = group, shards
        self._largest: Bucket | None = None
        self._sums = 0
        """Of the largest bucket."""
        self._hierarchical: HierarchicalSum | None = None
        self._bytes = (0, 0)
        self._times_s: list[float] = []
        """Flat and hierarchical in turn."""
        self._is_made = False

    def reduce(self, bucket: Bucket, flat: Reduce) -> None:
        """Leave the sum in the first row of ``bucket``, as ``flat`` does."""
        is_due = not self._is_made and self._count(bucket) > MEASURE_AFTER
        if is_due and self._hierarchical is None:
            self._find_hosts(bucket)
        if self._hierarchical is None:
            flat(bucket)
        elif is_due:
            self._time(bucket, self._hierarchical.reduce if len(self._times_s) % 2 else flat)
        elif self._is_made:
            self._hierarchical.reduce(bucket)
        else:
            flat(bucket)

    def _count(self, bucket: Bucket) -> int:
        """How often this bucket has come, if it is the largest."""
        if self._largest is None or bucket.size_bytes > self._largest.size_bytes:
            self._largest, self._sums, self._hierarchical, self._times_s = bucket, 0, None, []
        if bucket is not self._largest:
            return 0
        self._sums += 1
        return self._sums

    def _find_hosts(self, bucket: Bucket) -> None:
        gathered = self._gather(bucket, [zlib.crc32(self._group.host.encode())])
        topology = Topology([host for (host,) in gathered], self._shards)
        running_bytes = bucket.count * summing_dtype(bucket.rows.dtype).itemsize
        self._bytes = flat, hierarchical = (
            topology.flat_bytes(bucket.size_bytes),
            topology.hierarchical_bytes(bucket.size_bytes, running_bytes),
        )
        if len(topology.hosts) == 1:
            self._is_made = True
        elif hierarchical < flat:
            self._hierarchical = HierarchicalSum(self._group, topology)
        else:
            where = f"{self._shards.world_size} ranks on these {len(topology.hosts)} hosts"
            self._make(False, f"with {where}, hierarchical ones would save no bytes")

    def _time(self, bucket: Bucket, reduce: Reduce) -> None:
        self._gather(bucket, [0])  # ranks that are still computing must not count
        began_s = time.monotonic()
        reduce(bucket)
        self._gather(bucket, [0])
        self._times_s.append(time.monotonic() - began_s)
        if len(self._times_s) == 2 * TRIALS:
            times_s = self._gather(bucket, self._times_s)[0]
            flat_bytes, hierarchical_bytes = self._bytes
            flat = Cost(min(times_s[0::2]), flat_bytes)
            self._make(*choose(flat, Cost(min(times_s[1::2]), hierarchical_bytes)))

    def _make(self, is_hierarchical: bool, reason: str) -> None:
        self._is_made = True
        if not is_hierarchical:
            self._hierarchical = None
        if self._group.rank == 0:
            say(
                f"Sums between hosts are {'hierarchical' if is_hierarchical else 'flat'}: {reason}."
            )

    def _gather(self, bucket: Bucket, values: list[float]) -> list[list[float]]:
        """On the bucket's device, so that it also waits for what is queued there."""
        own = torch.tensor(values, dtype=torch.float64, device=bucket.rows.device)
        return self._group.all_gather(own).tolist()
