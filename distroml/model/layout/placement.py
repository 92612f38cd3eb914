"""Chooses the holders of each piece: the ranks that compute with it, and buddies that keep it for when those are lost."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from typing import Final

from distroml.model.jobs.generations import Generation
from distroml.model.jobs.owners import owners_in_order
from distroml.model.layout.mesh import mesh_of
from distroml.model.layout.pieces import Layout
from distroml.model.nodes.locations import Location, dividing_tiers, paths_of
from distroml.spec import JobSpec

MAX_CACHED_LAYOUTS: Final = 1024


def has_pieces(spec: JobSpec) -> bool:
    """Whether there is state that not every rank has. What a script holds is its own matter."""
    if spec.script is not None:
        return False
    return spec.distributed.kind != "data_parallel" or spec.compression.has_error_feedback


def layout_in(spec: JobSpec, generation: Generation) -> Layout:
    nodes = [one.node for one in generation.members]
    return layout_of(spec, nodes, generation.owners, generation.rank_locations)


def layout_of(
    spec: JobSpec,
    nodes: Sequence[str],
    owners: tuple[int, ...] = (),
    locations: Sequence[Location] = (),
) -> Layout:
    """Where the pieces of a job are when rank r runs on ``nodes[r]``, and rank ``owners[s]`` computes logical shard s.

    Each piece is on ``distributed.copies`` nodes and ranks at least, as far as there are so many, and in so many of
    the domains that ``locations`` gives the ranks, as far as their memory allows.

    Raises:
        ValueError: the job cannot have that many ranks.
    """
    if not has_pieces(spec):
        return Layout(nodes=tuple(nodes))
    workers = spec.resources.workers
    if not 1 <= len(nodes) <= workers:
        raise ValueError(f"a job of {workers} workers cannot have {len(nodes)} ranks")
    rank_at = owners or owners_in_order(workers, len(nodes))
    return _laid_out(spec, _positions(spec), rank_at, nodes, locations)


def layout_of_shards(
    spec: JobSpec, count: int, nodes: Sequence[str], locations: Sequence[Location] = ()
) -> Layout:
    """The same whatever the strategy, for one piece with each of ``count`` logical shards."""
    positions = tuple((shard,) for shard in range(count))
    return _laid_out(spec, positions, owners_in_order(count, len(nodes)), nodes, locations)


def _laid_out(
    spec: JobSpec,
    positions: tuple[Sequence[int], ...],
    rank_at: tuple[int, ...],
    nodes: Sequence[str],
    locations: Sequence[Location],
) -> Layout:
    """Labels alone cost no memory; only a job that asks to be spread may pay with a piece more."""
    copies, slack = spec.distributed.copies, int(spec.topology.spread is not None)
    return _layout(positions, rank_at, tuple(nodes), copies, tuple(locations), slack)


def _positions(spec: JobSpec) -> tuple[Sequence[int], ...]:
    """The logical positions that need each piece."""
    workers, servers = spec.resources.workers, spec.distributed.servers
    match spec.distributed.kind:
        case "data_parallel" | "local_sgd" | "diloco":
            return tuple((shard,) for shard in range(workers))
        case "parameter_server":  # far apart, and so on different nodes
            return tuple((server * workers // servers,) for server in range(servers))
        case _:
            pieces = mesh_of(spec).pieces
            return tuple(range(piece, workers, pieces) for piece in range(pieces))


@functools.lru_cache(maxsize=MAX_CACHED_LAYOUTS)
def _layout(
    positions: tuple[Sequence[int], ...],
    rank_at: tuple[int, ...],
    nodes: tuple[str, ...],
    copies: int,
    locations: tuple[Location, ...],
    slack: int,
) -> Layout:
    """Cached, since the coordinator asks at each of its turns.

    Copies lie apart at the outermost tier at which that gives no rank over ``slack`` pieces more than it could have anyway.
    Otherwise one rank in a rack of its own would hold the whole state.
    """
    needing = [list(dict.fromkeys(rank_at[at] for at in some)) for some in positions]
    ring = sorted(range(len(nodes)), key=lambda rank: nodes.index(nodes[rank]))
    holders = _with_buddies(needing, ring, [nodes], copies)
    tiers = [[one.domain(tier) for one in locations] for tier in dividing_tiers(locations)]
    if tiers:
        paths, most = paths_of(locations), _most_held(holders) + slack
        ring.sort(key=lambda rank: paths[locations[rank]])
        tried = (
            _with_buddies(needing, ring, [*tiers[first:], nodes], copies)
            for first in range(len(tiers))
        )
        holders = next((one for one in tried if _most_held(one) <= most), holders)
    return Layout(nodes=nodes, holders=tuple(map(tuple, holders)), locations=locations)


def _with_buddies(
    needing: list[list[int]], ring: list[int], tiers: Sequence[Sequence[Hashable]], copies: int
) -> list[list[int]]:
    """Give each piece that lacks a copy to the rank with the fewest pieces, in a further domain if there is one.

    Among equals the search begins one largest domain further on in the ring: unless a domain has more than half of the
    ranks, that pairs each rank with a buddy of its own.

    Args:
        ring: the ranks, domain after domain.
        tiers: the domain of each rank, for the outermost tier first. The last one has their nodes.
    """
    holders, tiers = [list(ranks) for ranks in needing], [*tiers, range(len(ring))]
    counts = [len(set(domains)) for domains in tiers]
    distance = max(Counter(tiers[0]).values())
    load = Counter(dict.fromkeys(ring, 0))
    load.update(rank for ranks in holders for rank in ranks)
    for wanted in range(2, min(copies, len(ring)) + 1):
        for ranks in holders:
            for domains, count in zip(tiers, counts, strict=True):
                used = {domains[rank] for rank in ranks}
                if len(used) < min(wanted, count):
                    start = (ring.index(ranks[-1]) + distance) % len(ring)
                    onwards = ring[start:] + ring[:start]
                    buddy = _least_loaded((r for r in onwards if domains[r] not in used), load)
                    ranks.append(buddy)
                    load[buddy] += 1
                    break
    return holders


def _most_held(holders: Iterable[list[int]]) -> int:
    return max(Counter(rank for ranks in holders for rank in ranks).values())


def _least_loaded(candidates: Iterable[int], load: Counter[int]) -> int:
    """The first such one. That is usually the very first, and with a thousand ranks it pays to look no further."""
    least, seen = min(load.values()), []
    for rank in candidates:
        if load[rank] == least:
            return rank
        seen.append(rank)
    return min(seen, key=load.__getitem__)
