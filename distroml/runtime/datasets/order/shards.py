"""Assigns the shards of a dataset to ranks for each epoch, as a pure function.

A shard is a run of consecutive samples. Each epoch permutes the shards (see ``permutation``) and assigns them
round-robin, so every sample belongs to exactly one rank.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.runtime.datasets.order.permutation import round_keys, sample_at

Count = Annotated[int, Meta(ge=1, le=2**53)]
Natural = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class DataShard(Struct, frozen=True, gc=False):
    """A shard of a dataset, consisting of the samples ``range(start, end)``."""

    index: int
    start: int
    end: int


class Sharding(Struct, frozen=True, kw_only=True):
    """The division of a dataset into shards, and their order in one epoch. The last shard may be smaller."""

    samples: Count
    shard_size: Count
    epoch: Natural = 0
    seed: Natural = 0
    shuffle: bool = True
    dataset: str = ""
    """The dataset's name or digest, which gives each dataset a different order."""

    @property
    def count(self) -> int:
        """The total number of shards."""
        return -(-self.samples // self.shard_size)

    def positions(self, rank: int, world_size: int) -> range:
        """Return the positions in the epoch's shard order that belong to ``rank``."""
        return range(rank, self.count, world_size)

    def at(self, positions: range) -> list[DataShard]:
        """Return the shards at the given positions of the epoch's order."""
        keys, size = round_keys(self.dataset, self.seed, self.epoch), self.shard_size
        indices = (
            sample_at(position, self.count, keys) if self.shuffle else position
            for position in positions
        )
        return [DataShard(i, i * size, min((i + 1) * size, self.samples)) for i in indices]
