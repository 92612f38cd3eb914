"""Pure selection of a rank's *holders*: the ranks that keep what its replacement would need. It is their *primary*, and they are its backups."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from itertools import cycle

from distroml.model.nodes.locations import Location, paths_of
from distroml.runtime.script.inside.restore.replay.collectives.peers import Peers

HOLDERS = 3
"""The number of a rank's holders in a group that is not small, besides the rank itself."""


def holders_among(peers: Peers) -> list[list[int]]:
    """Return the holders of each rank, which in a small group are all others. All ranks must call this together."""
    ranks = range(peers.group.world_size)
    if peers.is_small:
        return [[other for other in ranks if other != rank] for rank in ranks]
    return spread_holders(peers.hosts(), peers.group.locations)


def spread_holders(hosts: Sequence[Hashable], locations: Sequence[Location]) -> list[list[int]]:
    """Return ``HOLDERS`` holders for each rank, as far from it and from each other as possible.

    The ranks form a circle on which each host, switch, rack and zone is an arc, and the holders divide it evenly. No
    arc of up to three quarters of the ranks then has a rank and all its holders. If a single host is that large,
    the other ranks take turns as the last holder.
    """
    size, paths = len(hosts), paths_of(locations)
    first_of = {host: rank for rank, host in reversed(list(enumerate(hosts)))}
    circle = sorted(
        range(size),
        key=lambda rank: (paths[locations[rank]] if locations else (), first_of[hosts[rank]]),
    )
    holders: list[list[int]] = [[] for _ in hosts]
    outside = None
    for at, rank in enumerate(circle):
        steps = range(1, HOLDERS + 1)
        holders[rank] = [circle[(at + step * size // (HOLDERS + 1)) % size] for step in steps]
        if len(first_of) > 1 and all(hosts[holder] == hosts[rank] for holder in holders[rank]):
            outside = outside or cycle([other for other in circle if hosts[other] != hosts[rank]])
            holders[rank][-1] = next(outside)
    return holders


def primaries_of(rank: int, holders: Sequence[Sequence[int]]) -> list[int]:
    return [primary for primary, of_primary in enumerate(holders) if rank in of_primary]
