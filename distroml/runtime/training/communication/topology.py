"""``Topology``: which ranks are on one host or in one rack, and the way that a sum takes over the hosts. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from distroml.model.nodes.locations import Location, dividing_tiers, paths_of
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
        locations: of each rank; empty if they do not differ.
    """

    def __init__(
        self, hosts: Sequence[Hashable], shards: LogicalShards, locations: Sequence[Location] = ()
    ) -> None:
        self.shards, self._hosts, self._locations = shards, hosts, locations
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
        back = [ranks for ranks in reversed(self.hosts) if ranks is not last]
        self.tiers = dividing_tiers(locations[ranks[0]] for ranks in self.hosts if locations)
        """Those at which the hosts are in several domains, the outermost first."""
        if self.tiers:
            # The finished sum may take any way, so it serves its own domain and then enters each other one once.
            paths = paths_of(locations)
            here = paths[locations[last[0]]]
            back.sort(key=lambda ranks: _away(paths[locations[ranks[0]]], here))
        self.way += [Stop(ranks, []) for ranks in back]

    def flat_bytes(self, size_bytes: int, tier: str | None = None) -> int:
        """Bytes between hosts, or the domains of a tier, where each rank gets its part of each shard, and sends all ranks the sum of that."""
        world, sizes, domains = self.shards.world_size, self.shards.sizes, self._domains(tier)
        within = Counter(domains)
        parts = sum((sizes[rank] + 1) * (world - within[one]) for rank, one in enumerate(domains))
        return parts * size_bytes // world

    def ring_bytes(self, size_bytes: int) -> int:
        """Bytes between hosts of an all-reduce along a ring that enters each host once; it promises no order."""
        world, hosts = self.shards.world_size, len(self.hosts)
        return 0 if hosts == 1 else hosts * 2 * (world - 1) * size_bytes // world

    def hierarchical_bytes(
        self, size_bytes: int, running_bytes: int, tier: str | None = None
    ) -> int:
        """As ``flat_bytes``, along ``way``. The running sum may have a wider type than the result."""
        domains = self._domains(tier)
        hops = enumerate(pairwise(domains[stop.ranks[0]] for stop in self.way))
        return sum(
            running_bytes if hop < self.last_adding else size_bytes
            for hop, (source, target) in hops
            if source != target
        )

    def _domains(self, tier: str | None) -> Sequence[Hashable]:
        return self._hosts if tier is None else [one.domain(tier) for one in self._locations]


def _away(path: Sequence[str], here: Sequence[str]) -> list[tuple[bool, str]]:
    return [(name != own, name) for name, own in zip(path, here, strict=True)]
