"""Which shards of a dataset a rank reads in an epoch, as a pure function.

A shard is a run of consecutive samples. Each epoch permutes the shards (``order``) and deals them to the ranks in turn,
so every sample belongs to exactly one rank.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.runtime.datasets.order.permutation import round_keys, sample_at

Count = Annotated[int, Meta(ge=1, le=2**53)]
Natural = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class DataShard(Struct, frozen=True, gc=False):
    """The samples ``range(start, end)``."""

    index: int
    start: int
    end: int


class Sharding(Struct, frozen=True, kw_only=True):
    """One epoch of a dataset that is cut into shards; the last shard holds what is left."""

    samples: Count
    shard_size: Count
    epoch: Natural = 0
    seed: Natural = 0
    shuffle: bool = True
    dataset: str = ""
    """A name or digest: each dataset has an order of its own."""

    @property
    def count(self) -> int:
        """Shards of the whole dataset."""
        return -(-self.samples // self.shard_size)

    def positions(self, rank: int, world_size: int) -> range:
        """A rank's places in the epoch's order of shards."""
        return range(rank, self.count, world_size)

    def at(self, positions: range) -> list[DataShard]:
        """The shards at these places."""
        keys, size = round_keys(self.dataset, self.seed, self.epoch), self.shard_size
        indices = (sample_at(one, self.count, keys) if self.shuffle else one for one in positions)
        return [DataShard(i, i * size, min((i + 1) * size, self.samples)) for i in indices]
