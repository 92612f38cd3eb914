"""Chooses between the flat and the hierarchical sum for ranks on several hosts.

Both are bitwise identical, so the choice may differ between generations. On the CPU, both are timed on the job's own
gradients, without extra probe traffic. Accelerators use the one that sends fewer bytes, compared first between zones,
then racks or switches, then hosts. Their links within a host are far faster than the network, and timing would block
the host.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable
from functools import cached_property, partial
from typing import NamedTuple

import torch

from distroml.model.nodes.locations import PLURALS
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.communication.collectives import Group, summing_dtype
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.topology import Topology
from distroml.runtime.training.gradients.buckets import Bucket
from distroml.runtime.training.gradients.hierarchical_sum import HierarchicalSum

MEASURE_AFTER = 3
"""The number of flat, untimed sums of a bucket before measuring starts, so that it does not slow down a recovery."""
TRIALS = 3
"""The number of timed sums per algorithm, of which the fastest counts."""
TOLERANCE = 1.1
"""The factor by which the hierarchical sum may be slower and still win, since it uses less of the network."""

Reduce = Callable[[Bucket], None]


class Cost(NamedTuple):
    """The time and network traffic of summing one bucket."""

    time_s: float
    between_hosts_bytes: int
    between_domains: tuple[tuple[str, int], ...] = ()
    """The bytes sent between zones, racks and switches, as (tier, bytes) pairs with the outermost first."""

    @property
    def sizes_bytes(self) -> list[int]:
        return [*(size for _, size in self.between_domains), self.between_hosts_bytes]

    def __str__(self) -> str:
        text = (
            f"{1000 * self.time_s:.1f} ms and {self.between_hosts_bytes / 1e6:.1f} MB between hosts"
        )
        tiers = (f"{size / 1e6:.1f} between {PLURALS[tier]}" for tier, size in self.between_domains)
        return f"{text} ({', '.join(tiers)})" if self.between_domains else text


def costs_of(topology: Topology, size_bytes: int, running_bytes: int) -> tuple[Cost, Cost]:
    """Return the traffic of a flat sum and of a hierarchical sum, with their times left at 0."""

    def cost(count: Callable[[str | None], int]) -> Cost:
        return Cost(0.0, count(None), tuple((tier, count(tier)) for tier in topology.tiers))

    return (
        cost(partial(topology.flat_bytes, size_bytes)),
        cost(partial(topology.hierarchical_bytes, size_bytes, running_bytes)),
    )


def choose(flat: Cost, hierarchical: Cost) -> tuple[bool, str]:
    """Return whether the measured times favor the hierarchical sum, and an explanation for the log."""
    if hierarchical.time_s <= TOLERANCE * flat.time_s:
        return True, f"the largest bucket takes {hierarchical}; flat, it takes {flat}"
    return False, f"the largest bucket takes {flat}; hierarchically, it takes {hierarchical}"


def choose_by_bytes(topology: Topology, dtype: torch.dtype) -> tuple[bool, str]:
    """Return whether a hierarchical sum of ``dtype`` gradients sends fewer bytes, and an explanation for the log."""
    elements = topology.shards.world_size  # so that all parts are whole
    size_bytes = elements * dtype.itemsize
    costs = costs_of(topology, size_bytes, elements * summing_dtype(dtype).itemsize)
    flat, hierarchical = (cost.sizes_bytes for cost in costs)
    ring = topology.ring_bytes(size_bytes)
    between = (
        f"; between {PLURALS[tier]} they send {routed / size_bytes:.2f} and {direct / size_bytes:.2f} times the gradients"
        for tier, routed, direct in zip(topology.tiers, hierarchical, flat, strict=False)
    )
    return hierarchical < flat, (
        f"for {str(dtype).removeprefix('torch.')}, hierarchical ones send {hierarchical[-1] / ring:.2f} times the bytes of a ring, "
        f"flat ones {flat[-1] / ring:.2f} times{''.join(between)}"
    )


class DeviceSumChoice:
    """Reduces the buckets of an accelerator in the way that sends fewer bytes between hosts."""

    def __init__(self, group: Group, shards: LogicalShards, *, for_devices: bool) -> None:
        self._group, self._shards, self._for_devices = group, shards, for_devices
        self._is_hierarchical: dict[torch.dtype, bool] = {}

    @cached_property
    def _topology(self) -> Topology:
        # Use a separate channel, since this may run in a background thread during the step's other exchanges.
        hosts = self._group.on(CPU).sub(range(self._group.world_size), "hosts")
        own = torch.tensor(zlib.crc32(self._group.on(CPU).host.encode()), device=CPU)
        return Topology(hosts.all_gather(own).tolist(), self._shards, self._group.locations)

    @cached_property
    def _hierarchical(self) -> HierarchicalSum:
        return HierarchicalSum(self._group, self._topology, for_devices=self._for_devices)

    @property
    def spans_hosts(self) -> bool:
        """Whether the ranks are on several hosts. The first access is a collective, made by all ranks at one bucket."""
        return len(self._topology.hosts) > 1

    def reduce(self, bucket: Bucket, flat: Reduce) -> None:
        """Sum ``bucket`` into its first row, hierarchically or with ``flat``, whichever sends fewer bytes."""
        dtype = bucket.rows.dtype
        if dtype not in self._is_hierarchical:
            self._is_hierarchical[dtype], reason = choose_by_bytes(self._topology, dtype)
            _tell(self._group, self._is_hierarchical[dtype], reason)
        (self._hierarchical.reduce if self._is_hierarchical[dtype] else flat)(bucket)


def _tell(group: Group, is_hierarchical: bool, reason: str) -> None:
    if group.rank == 0:
        say(f"Sums between hosts are {'hierarchical' if is_hierarchical else 'flat'}: {reason}.")


class SumChoice:
    """Times the flat and the hierarchical sum on large CPU buckets, and then uses the better one.

    All ranks see the same buckets and measurements, so they make the same choice.
    """

    def __init__(self, group: Group, shards: LogicalShards) -> None:
        self._group, self._shards = group, shards
        self._largest: Bucket | None = None
        self._sums = 0
        """The number of times that the largest bucket has been summed."""
        self._hierarchical: HierarchicalSum | None = None
        self._costs = (Cost(0.0, 0), Cost(0.0, 0))
        self._times_s: list[float] = []
        """The measured times, alternating between flat and hierarchical."""
        self._is_decided = False

    def reduce(self, bucket: Bucket, flat: Reduce) -> None:
        """Sum ``bucket`` into its first row, hierarchically or with ``flat``, timing both until one is chosen."""
        is_due = not self._is_decided and self._count(bucket) > MEASURE_AFTER
        if is_due and self._hierarchical is None:
            self._find_hosts(bucket)
        if self._hierarchical is None:
            flat(bucket)
        elif is_due:
            self._time(bucket, self._hierarchical.reduce if len(self._times_s) % 2 else flat)
        elif self._is_decided:
            self._hierarchical.reduce(bucket)
        else:
            flat(bucket)

    def _count(self, bucket: Bucket) -> int:
        """Count the all-reduces of the largest bucket, and return that count, or 0 for any other bucket.

        A larger bucket resets the count, the timings and the choice of algorithm.
        """
        if self._largest is None or bucket.size_bytes > self._largest.size_bytes:
            self._largest, self._sums, self._hierarchical, self._times_s = bucket, 0, None, []
        if bucket is not self._largest:
            return 0
        self._sums += 1
        return self._sums

    def _find_hosts(self, bucket: Bucket) -> None:
        gathered = self._gather([zlib.crc32(self._group.host.encode())])
        topology = Topology([host for (host,) in gathered], self._shards, self._group.locations)
        running_bytes = bucket.count * summing_dtype(bucket.rows.dtype).itemsize
        self._costs = flat, hierarchical = costs_of(topology, bucket.size_bytes, running_bytes)
        if len(topology.hosts) == 1:
            self._is_decided = True
        elif hierarchical.sizes_bytes < flat.sizes_bytes:
            self._hierarchical = HierarchicalSum(self._group, topology)
        else:
            where = f"{self._shards.world_size} ranks on these {len(topology.hosts)} hosts"
            self._make(False, f"with {where}, hierarchical ones would save no bytes")

    def _time(self, bucket: Bucket, reduce: Reduce) -> None:
        self._gather([0])  # ranks that are still computing must not count
        began_s = time.monotonic()
        reduce(bucket)
        self._gather([0])
        self._times_s.append(time.monotonic() - began_s)
        if len(self._times_s) == 2 * TRIALS:
            times_s = self._gather(self._times_s)[0]
            flat = self._costs[0]._replace(time_s=min(times_s[0::2]))
            self._make(*choose(flat, self._costs[1]._replace(time_s=min(times_s[1::2]))))

    def _make(self, is_hierarchical: bool, reason: str) -> None:
        self._is_decided = True
        if not is_hierarchical:
            self._hierarchical = None
        _tell(self._group, is_hierarchical, reason)

    def _gather(self, values: list[float]) -> list[list[float]]:
        own = torch.tensor(values, dtype=torch.float64, device=CPU)
        return self._group.all_gather(own).tolist()
