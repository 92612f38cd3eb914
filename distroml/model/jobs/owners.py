"""Owner tables, which give the rank that computes each logical shard. An empty table means assignment in order."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence


def owners_in_order(count: int, world_size: int) -> tuple[int, ...]:
    """Return the default rank of each of ``count`` logical shards.

    Each rank gets a contiguous range, and the first ranks get the remainder.
    """
    share, left_over = divmod(count, world_size)
    return tuple(rank for rank in range(world_size) for _ in range(share + (rank < left_over)))


def shards_by_rank(owners: Sequence[int], world_size: int) -> list[tuple[int, ...]]:
    """Return the logical shards of each rank, in ascending order."""
    shards: list[list[int]] = [[] for _ in range(world_size)]
    for shard, rank in enumerate(owners):
        shards[rank].append(shard)
    return [tuple(owned) for owned in shards]


def owners_problem(owners: Sequence[int], count: int, world_size: int) -> str:
    """Return why an owner table is invalid for ``count`` shards and ``world_size`` ranks, or "" if it is valid."""
    if not owners:
        return ""
    if len(owners) != count:
        return f"the table of owners has {len(owners)} logical shards, not {count}"
    sizes = Counter(owners)
    if sizes.keys() != set(range(world_size)):
        return f"the owners of logical shards are not the ranks 0 to {world_size - 1}"
    if max(sizes.values()) - min(sizes.values()) > 1:
        return f"ranks have from {min(sizes.values())} to {max(sizes.values())} logical shards"
    return ""
