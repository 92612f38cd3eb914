"""Chooses the holders of each piece: the ranks that compute with it, and buddies that keep it for when those are lost."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from distroml.model.jobs.owners import owners_in_order
from distroml.model.layout.mesh import mesh_of
from distroml.model.layout.pieces import Layout
from distroml.spec import JobSpec

MAX_CACHED_LAYOUTS: Final = 1024


def has_pieces(spec: JobSpec) -> bool:
    """Whether there is state that not every rank has. What a script holds is its own matter."""
    if spec.script is not None:
        return False
    return spec.distributed.kind != "data_parallel" or spec.compression.has_error_feedback


def layout_of(spec: JobSpec, nodes: Sequence[str], owners: tuple[int, ...] = ()) -> Layout:
    """Where the pieces of a job are when rank r runs on ``nodes[r]``, and rank ``owners[s]`` computes logical shard s.

    Each piece is on ``distributed.copies`` nodes and ranks at least, as far as there are so many.

    Raises:
        ValueError: the job cannot have that many ranks.
    """
    if not has_pieces(spec):
        return Layout(nodes=tuple(nodes))
    workers = spec.resources.workers
    if not 1 <= len(nodes) <= workers:
        raise ValueError(f"a job of {workers} workers cannot have {len(nodes)} ranks")
    rank_at = owners or owners_in_order(workers, len(nodes))
    return _layout(_positions(spec), rank_at, tuple(nodes), spec.distributed.copies)


def layout_of_shards(count: int, nodes: Sequence[str], copies: int) -> Layout:
    """The same without a specification, for one piece with each of ``count`` logical shards."""
    positions = tuple((shard,) for shard in range(count))
    return _layout(positions, owners_in_order(count, len(nodes)), tuple(nodes), copies)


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
) -> Layout:
    """Cached, since the coordinator asks at each of its turns."""
    holders = [list(dict.fromkeys(rank_at[at] for at in needing)) for needing in positions]
    _add_buddies(holders, nodes, copies)
    return Layout(nodes=nodes, holders=tuple(map(tuple, holders)))


def _add_buddies(holders: list[list[int]], nodes: tuple[str, ...], copies: int) -> None:
    """Give each piece that lacks a copy to the rank with the fewest pieces, on a further node if there is one.

    The ranks form a ring, node after node. Among equals the search begins one largest node further on: unless a node has
    more than half of the ranks, that pairs each rank with a buddy of its own.
    """
    sizes = Counter(nodes)
    ring = sorted(range(len(nodes)), key=lambda rank: nodes.index(nodes[rank]))
    distance = max(sizes.values())
    load = Counter(dict.fromkeys(ring, 0))
    load.update(rank for ranks in holders for rank in ranks)
    for wanted in range(2, min(copies, len(nodes)) + 1):
        for ranks in holders:
            used = {nodes[rank] for rank in ranks}
            start = (ring.index(ranks[-1]) + distance) % len(ring)
            onwards = ring[start:] + ring[:start]
            if len(used) < min(wanted, len(sizes)):
                candidates = (rank for rank in onwards if nodes[rank] not in used)
            elif len(ranks) < wanted:
                candidates = (rank for rank in onwards if rank not in ranks)
            else:
                continue
            buddy = _least_loaded(candidates, load)
            ranks.append(buddy)
            load[buddy] += 1


def _least_loaded(candidates: Iterable[int], load: Counter[int]) -> int:
    """The first such one. That is usually the very first, and with a thousand ranks it pays to look no further."""
    least, seen = min(load.values()), []
    for rank in candidates:
        if load[rank] == least:
            return rank
        seen.append(rank)
    return min(seen, key=load.__getitem__)
