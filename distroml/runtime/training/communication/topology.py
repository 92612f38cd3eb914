"""``Topology``: which ranks are on one host, and the way that a sum takes over the hosts. Pure."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from itertools import groupby
from typing import NamedTuple

from distroml.runtime.training.communication.logical_shards import LogicalShards


class Stop(NamedTuple):
    """A host on the way of a sum."""

    ranks: list[int]
    shards: list[int]
    """Those that are added there; none once the sum is complete and only handed on."""


class Topology:
    """The hosts of one group.

    Args:
        hosts: of each rank.
    """

    def __init__(self, hosts: Sequence[Hashable], shards: LogicalShards) -> None:
        self.shards = shards
        ranks_of: dict[Hashable, list[int]] = {}
        for rank, host in enumerate(hosts):
            ranks_of.setdefault(host, []).append(rank)
        self.hosts = list(ranks_of.values())
        """The ranks of each."""
        self.neighbours = ranks_of[hosts[shards.rank]]
        """The ranks of this rank's host."""
        host_of = {one: host for rank, host in enumerate(hosts) for one in shards.of_rank(rank)}
        runs = groupby(range(shards.count), host_of.__getitem__)
        self.way = [Stop(ranks_of[host], list(run)) for host, run in runs]
        """In shard order, so a host whose shards are not consecutive comes several times; then back to all others."""
        self.last_adding = len(self.way) - 1
        """Index of the stop at which the sum is complete."""
        last = self.way[-1].ranks
        self.way += [Stop(ranks, []) for ranks in reversed(self.hosts) if ranks is not last]

    def flat_bytes(self, size_bytes: int) -> int:
        """Bytes between hosts where each rank gets its part of each shard, and sends all ranks the sum of that."""
        world, sizes = self.shards.world_size, self.shards.sizes
        parts = sum((sizes[rank] + 1) * (world - len(host)) for host in self.hosts for rank in host)
        return parts * size_bytes // world

    def ring_bytes(self, size_bytes: int) -> int:
        """Bytes between hosts of an all-reduce along a ring that enters each host once; it promises no order."""
        world, hosts = self.shards.world_size, len(self.hosts)
        return 0 if hosts == 1 else hosts * 2 * (world - 1) * size_bytes // world

    def hierarchical_bytes(self, size_bytes: int, running_bytes: int) -> int:
        """Bytes between hosts along ``way``. The running sum may have a wider type than the result."""
        return self.last_adding * running_bytes + (len(self.hosts) - 1) * size_bytes
