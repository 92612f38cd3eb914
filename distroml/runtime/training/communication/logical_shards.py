"""Assigns the logical shards of each global batch to the ranks.

Each batch is split into a fixed number of **logical shards**, by default the number of workers that the job requested.
Each shard has its own samples, random seed and gradient. With fewer ranks than shards, some ranks compute several
shards in sequence. Sums over shards always run in shard order, so the result depends neither on the number of ranks nor
on the assignment.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from distroml.model.jobs.owners import owners_in_order, owners_problem, shards_by_rank


@dataclass(frozen=True)
class LogicalShards:
    """The assignment of ``count`` logical shards to ranks. A rank's shards need not be consecutive."""

    count: int
    rank: int
    world_size: int
    owners: tuple[int, ...] = ()
    """The rank of each shard. If empty, the ranks get contiguous ranges, and the first ranks take the remainder."""

    def __post_init__(self) -> None:
        if not 1 <= self.world_size <= self.count:
            raise ValueError(
                f"{self.world_size} ranks cannot share {self.count} logical shards; each needs one"
            )
        if problem := owners_problem(self.owners, self.count, self.world_size):
            raise ValueError(problem)

    def of_rank(self, rank: int) -> tuple[int, ...]:
        """Return the shards of a rank in ascending order. Every rank has at least one."""
        return self._by_rank[rank]

    def owner_of(self, shard: int) -> int:
        """Return the rank that computes a shard."""
        return self._owners[shard]

    @property
    def mine(self) -> tuple[int, ...]:
        """This rank's shards, in ascending order."""
        return self.of_rank(self.rank)

    @property
    def most(self) -> int:
        """The largest number of shards that any rank has."""
        return -(-self.count // self.world_size)

    @property
    def sizes(self) -> list[int]:
        """The number of shards of each rank."""
        return [len(shards) for shards in self._by_rank]

    @cached_property
    def is_one_to_one(self) -> bool:
        """Whether rank r has exactly shard r, so that rank order equals shard order."""
        return self._owners == tuple(range(self.count))

    @cached_property
    def ranks_in_order(self) -> list[int]:
        """The ranks, sorted by their first shard."""
        return list(dict.fromkeys(self._owners))

    @cached_property
    def packed_rows(self) -> list[int]:
        """The row index of each shard in a gather to which every rank contributes one row per shard."""
        arrived = [shard for shards in self._by_rank for shard in shards]
        return sorted(range(self.count), key=arrived.__getitem__)

    @cached_property
    def padded_rows(self) -> list[int]:
        """The row index of each shard in a gather to which every rank contributes ``most`` rows."""
        rows = {
            shard: rank * self.most + place
            for rank, shards in enumerate(self._by_rank)
            for place, shard in enumerate(shards)
        }
        return [rows[shard] for shard in range(self.count)]

    @cached_property
    def _owners(self) -> tuple[int, ...]:
        return self.owners or owners_in_order(self.count, self.world_size)

    @cached_property
    def _by_rank(self) -> list[tuple[int, ...]]:
        return shards_by_rank(self._owners, self.world_size)
