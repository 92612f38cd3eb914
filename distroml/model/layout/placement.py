"""Placement of the pieces of a sharded state on ranks.

Each piece is held by the ranks that compute with it, and by *buddies* that store a redundant copy.
"""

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
    """Return whether a job has state that only some ranks hold. Scripts manage their own state and never count."""
    if spec.script is not None:
        return False
    return spec.distributed.kind != "data_parallel" or spec.compression.has_error_feedback


def layout_in(spec: JobSpec, generation: Generation) -> Layout:
    """Return which ranks of ``generation`` hold each piece of a job's sharded state."""
    nodes = [member.node for member in generation.members]
    return layout_of(spec, nodes, generation.owners, generation.rank_locations)


def layout_of(
    spec: JobSpec,
    nodes: Sequence[str],
    owners: tuple[int, ...] = (),
    locations: Sequence[Location] = (),
) -> Layout:
    """Return which ranks hold each piece of a job's sharded state.

    Rank r runs on ``nodes[r]``, and rank ``owners[s]`` computes logical shard s. Each piece is placed on at least
    ``distributed.copies`` ranks and nodes, if that many exist. Copies are also spread over the failure domains of
    ``locations``, as far as that keeps the ranks' loads balanced.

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
    """Return a layout with one piece for each of ``count`` logical shards, regardless of the job's strategy."""
    positions = tuple((shard,) for shard in range(count))
    return _laid_out(spec, positions, owners_in_order(count, len(nodes)), nodes, locations)


def _laid_out(
    spec: JobSpec,
    positions: tuple[Sequence[int], ...],
    rank_at: tuple[int, ...],
    nodes: Sequence[str],
    locations: Sequence[Location],
) -> Layout:
    """Place the pieces of a sharded state according to a job's settings.

    ``positions`` lists the mesh positions that need each piece, and ``rank_at`` the rank at each position. Only with
    ``topology.spread`` may spreading over domains cost a rank an extra piece.
    """
    copies, slack = spec.distributed.copies, int(spec.topology.spread is not None)
    return _layout(positions, rank_at, tuple(nodes), copies, tuple(locations), slack)


def _positions(spec: JobSpec) -> tuple[Sequence[int], ...]:
    """Return the mesh positions that compute with each piece of the sharded state."""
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
    """Compute the holders of each piece. The result is cached, because the coordinator needs it in every iteration.

    Copies are separated at the outermost tier at which that raises the highest number of pieces per rank by at most
    ``slack``. Without this limit, a single rank in its own rack would hold the whole state.
    """
    needing = [
        list(dict.fromkeys(rank_at[at] for at in piece_positions)) for piece_positions in positions
    ]
    order = {node: at for at, node in enumerate(dict.fromkeys(nodes))}
    ring = sorted(range(len(nodes)), key=lambda rank: order[nodes[rank]])
    holders = _with_buddies(needing, ring, [nodes], copies)
    tiers = [
        [location.domain(tier) for location in locations] for tier in dividing_tiers(locations)
    ]
    if tiers:
        paths, most = paths_of(locations), _most_held(holders) + slack
        ring.sort(key=lambda rank: paths[locations[rank]])
        tried = (
            _with_buddies(needing, ring, [*tiers[first:], nodes], copies)
            for first in range(len(tiers))
        )
        holders = next((candidate for candidate in tried if _most_held(candidate) <= most), holders)
    return Layout(nodes=nodes, holders=tuple(map(tuple, holders)), locations=locations)


def _with_buddies(
    needing: list[list[int]], ring: list[int], tiers: Sequence[Sequence[Hashable]], copies: int
) -> list[list[int]]:
    """Return the ranks that hold each piece of sharded state, after adding redundant copies.

    A copy goes to the least loaded rank, in another failure domain where possible. To break ties, the search starts
    ahead in the ring by the size of the largest domain. Unless one domain has more than half of the ranks, no two ranks
    then pick the same one.

    Args:
        needing: the ranks that compute with each piece.
        ring: the ranks, grouped by domain.
        tiers: the domain of each rank per tier, outermost tier first. The last tier lists their nodes.
    """
    holders, tiers = [list(ranks) for ranks in needing], [*tiers, range(len(ring))]
    counts = [len(set(domains)) for domains in tiers]
    distance = max(Counter(tiers[0]).values())
    load = Counter(dict.fromkeys(ring, 0))
    load.update(rank for ranks in holders for rank in ranks)
    ranks_by_load = Counter(load.values())
    position = {rank: at for at, rank in enumerate(ring)}
    for wanted in range(2, min(copies, len(ring)) + 1):
        for ranks in holders:
            for domains, count in zip(tiers, counts, strict=True):
                used = {domains[rank] for rank in ranks}
                if len(used) < min(wanted, count):
                    start = position[ranks[-1]] + distance
                    onwards = (ring[at % len(ring)] for at in range(start, start + len(ring)))
                    least = min(held for held, number in ranks_by_load.items() if number)
                    buddy = _least_loaded(
                        (r for r in onwards if domains[r] not in used), load, least
                    )
                    ranks.append(buddy)
                    ranks_by_load[load[buddy]] -= 1
                    load[buddy] += 1
                    ranks_by_load[load[buddy]] += 1
                    break
    return holders


def _most_held(holders: Iterable[list[int]]) -> int:
    return max(Counter(rank for ranks in holders for rank in ranks).values())


def _least_loaded(candidates: Iterable[int], load: Counter[int], least: int) -> int:
    """Return the first candidate rank with the lowest load.

    The search stops at ``least``, the lowest load of all ranks, which saves time with a thousand ranks.
    """
    seen = []
    for rank in candidates:
        if load[rank] == least:
            return rank
        seen.append(rank)
    return min(seen, key=load.__getitem__)
