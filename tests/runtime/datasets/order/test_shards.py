"""Shards of a dataset: every sample once in each epoch."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.runtime.datasets.order.shards import Sharding


@pytest.mark.integration
@given(st.integers(1, 300), st.integers(1, 40), st.integers(1, 9), st.integers(0, 9), st.booleans())
def test_each_sample_is_read_once(
    samples: int, size: int, ranks: int, epoch: int, shuffle: bool
) -> None:
    sharding = Sharding(samples=samples, shard_size=size, epoch=epoch, shuffle=shuffle)
    shares = [sharding.at(sharding.positions(rank, ranks)) for rank in range(ranks)]
    read = [sample for share in shares for one in share for sample in range(one.start, one.end)]
    assert sorted(read) == list(range(samples))
    assert max(map(len, shares)) - min(map(len, shares)) <= 1


def test_epoch_seed_and_dataset_each_change_the_order() -> None:
    one = Sharding(samples=100, shard_size=2)
    every = (one, replace(one, epoch=1), replace(one, seed=1), replace(one, dataset="text"))
    assert len({tuple(sharding.at(range(50))) for sharding in every}) == 4
