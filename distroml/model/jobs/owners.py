"""Tables of owners: the rank that computes each logical shard. An empty table deals them out in order. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence


def owners_in_order(count: int, world_size: int) -> tuple[int, ...]:
    """What an empty table stands for: each rank has a contiguous range of shards, the first ranks one more."""
    share, left_over = divmod(count, world_size)
    return tuple(rank for rank in range(world_size) for _ in range(share + (rank < left_over)))


def shards_by_rank(owners: Sequence[int], world_size: int) -> list[tuple[int, ...]]:
    """The shards of each rank, in ascending order."""
    shards: list[list[int]] = [[] for _ in range(world_size)]
    for shard, rank in enumerate(owners):
        shards[rank].append(shard)
    return [tuple(some) for some in shards]


def owners_problem(owners: Sequence[int], count: int, world_size: int) -> str:
    """Why these ranks cannot work by such a table; empty if they can."""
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
