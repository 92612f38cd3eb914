"""Computes which ranks share a host or rack, and the route of a hierarchical sum across the hosts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from distroml.model.nodes.locations import Location, dividing_tiers, paths_of
from distroml.runtime.training.communication.logical_shards import LogicalShards


class Stop(NamedTuple):
    """One host on the route of a hierarchical sum."""

    ranks: list[int]
    shards: list[int]
    """The logical shards added at this host; empty if the finished sum is only forwarded."""


class Topology:
    """The placement of a group's ranks on hosts, with the route and the traffic of sums across them.

    Args:
        hosts: the host of each rank.
        locations: the location of each rank, or empty if all are the same.
    """

    def __init__(
        self, hosts: Sequence[Hashable], shards: LogicalShards, locations: Sequence[Location] = ()
    ) -> None:
        self.shards, self._hosts, self._locations = shards, hosts, locations
        ranks_of: dict[Hashable, list[int]] = {}
        for rank, host in enumerate(hosts):
            ranks_of.setdefault(host, []).append(rank)
        self.hosts = list(ranks_of.values())
        """The ranks of each host."""
        self.neighbours = ranks_of[hosts[shards.rank]]
        """The ranks of this rank's host."""
        host_of = {shard: host for rank, host in enumerate(hosts) for shard in shards.of_rank(rank)}
        runs = groupby(range(shards.count), host_of.__getitem__)
        self.way = [Stop(ranks_of[host], list(run)) for host, run in runs]
        """The route of a sum: through the hosts in shard order, and then back to all others with the result.

        A host whose shards are not consecutive is visited several times.
        """
        self.last_adding = len(self.way) - 1
        """Index of the stop at which the sum is complete."""
        last = self.way[-1].ranks
        back = [ranks for ranks in reversed(self.hosts) if ranks is not last]
        self.tiers = dividing_tiers(locations[ranks[0]] for ranks in self.hosts if locations)
        """The tiers (zone, rack, switch) at which the hosts' locations differ, outermost first."""
        if self.tiers:
            # The finished sum may take any route. It visits the hosts of its own domain first, and then enters each
            # other domain once.
            paths = paths_of(locations)
            here = paths[locations[last[0]]]
            back.sort(key=lambda ranks: _away(paths[locations[ranks[0]]], here))
        self.way += [Stop(ranks, []) for ranks in back]

    def flat_bytes(self, size_bytes: int, tier: str | None = None) -> int:
        """Return the bytes that a reduce-scatter and all-gather send between hosts, or between the domains of ``tier``."""
        world, sizes, domains = self.shards.world_size, self.shards.sizes, self._domains(tier)
        within = Counter(domains)
        parts = sum(
            (sizes[rank] + 1) * (world - within[domain]) for rank, domain in enumerate(domains)
        )
        return parts * size_bytes // world

    def ring_bytes(self, size_bytes: int) -> int:
        """Return the bytes between hosts of a ring all-reduce that enters each host once and guarantees no order."""
        world, hosts = self.shards.world_size, len(self.hosts)
        return 0 if hosts == 1 else hosts * 2 * (world - 1) * size_bytes // world

    def hierarchical_bytes(
        self, size_bytes: int, running_bytes: int, tier: str | None = None
    ) -> int:
        """Return the bytes that a sum along ``way`` sends between hosts, or between the domains of ``tier``.

        ``running_bytes`` is the size of the running sum, which may have a wider dtype than the result.
        """
        domains = self._domains(tier)
        hops = enumerate(pairwise(domains[stop.ranks[0]] for stop in self.way))
        return sum(
            running_bytes if hop < self.last_adding else size_bytes
            for hop, (source, target) in hops
            if source != target
        )

    def _domains(self, tier: str | None) -> Sequence[Hashable]:
        return (
            self._hosts if tier is None else [location.domain(tier) for location in self._locations]
        )


def _away(path: Sequence[str], here: Sequence[str]) -> list[tuple[bool, str]]:
    return [(name != own, name) for name, own in zip(path, here, strict=True)]
