"""Users' data loaders, with and without a length."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from distroml.errors import DistroMLError
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.batches.loaded import LoadedBatches, samples_in
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.step.dist import Dist
from tests.runtime.training.batches.test_streamed import alone
from tests.runtime.worker.rank_threads import run_ranks


class Share(IterableDataset):
    """The more samples, the higher the shard."""

    def __init__(self, shard: int) -> None:
        self.shard = shard

    def __iter__(self) -> Iterator[float]:
        for number in range(5 + 4 * self.shard):
            yield number + random.random() / 2


def without_length(shard: int) -> DataLoader:
    return DataLoader(Share(shard), batch_size=4)


def with_length(shard: int) -> DataLoader:
    return DataLoader(torch.arange(5 + 4 * shard), batch_size=4, shuffle=True)


def seen(parts: list[LocalBatch]) -> list[tuple[int, list[float]]]:
    return [(part.samples, part.batch.tolist()) for part in parts]


@pytest.mark.parametrize("build", [without_length, with_length])
def test_an_epoch_lasts_as_long_as_the_longest_loader(
    build: Callable[[int], Iterable[Any]],
) -> None:
    dist = alone()
    source = LoadedBatches(build, 1, dist)
    batches = [source.at(step, dist) for step in range(8)]
    assert [parts[0].ends_epoch for parts in batches] == [False, False, False, True] * 2
    assert [parts[0].epoch for parts in batches] == [0] * 4 + [1] * 4
    assert [parts[0].batch_samples for parts in batches] == [12, 9, 5, 1] * 2
    assert source.batches_per_epoch == (4 if build is with_length else None)


@pytest.mark.parametrize("build", [without_length, with_length])
def test_a_new_generation_reads_the_same_again(build: Callable[[int], Iterable[Any]]) -> None:
    dist = alone()
    source = LoadedBatches(build, 1, dist)
    saved, expected = [], []
    for step in range(8):
        saved.append(source.values())
        expected.append(seen(source.at(step, dist)))
        random.random(), torch.rand(3)
    for step, values in enumerate(saved):
        other = LoadedBatches(build, 1, dist)
        other.recall(values)
        assert [seen(other.at(at, dist)) for at in range(step, 8)] == expected[step:]


def test_ranks_agree_on_the_end_of_an_epoch() -> None:
    def work(group: RankGroup) -> list[bool]:
        dist = Dist(group)
        source = LoadedBatches(without_length, 1, dist)
        return [source.at(step, dist)[0].ends_epoch for step in range(6)]

    assert run_ranks(2, work) == [[False, False, True] * 2] * 2


def test_one_loader_without_length_is_enough_for_all() -> None:
    dist = alone(2)
    source = LoadedBatches(lambda s: (with_length, without_length)[s](s), 1, dist)
    assert source.batches_per_epoch is None
    assert [source.at(step, dist)[0].ends_epoch for step in range(3)] == [False, False, True]


@pytest.mark.parametrize(
    ("build", "known"),
    [
        (with_length, 3),
        (without_length, None),
        (lambda shard: list(torch.arange(5 + 4 * shard).split(4)), None),
        (lambda shard: DataLoader(torch.arange(5 + 4 * shard), 4, drop_last=True), 3),
    ],
)
def test_a_short_last_batch_is_left_out(
    build: Callable[[int], Iterable[Any]], known: int | None
) -> None:
    dist = alone()
    source = LoadedBatches(build, 1, dist, drop_last=True)
    assert source.batches_per_epoch == known
    batches = [source.at(step, dist) for step in range(6)]
    assert [parts[0].batch_samples for parts in batches] == [12, 8, 4] * 2
    assert [parts[0].ends_epoch for parts in batches] == [False, False, True] * 2


def test_samplers_are_told_the_epoch() -> None:
    def build(shard: int) -> DataLoader:
        numbers = torch.arange(64)
        return DataLoader(numbers, 64, sampler=DistributedSampler(numbers, 1, 0))

    dist = alone(1)
    source = LoadedBatches(build, 1, dist)
    first, second = (seen(source.at(step, dist)) for step in range(2))
    assert first != second


def test_a_loader_that_ends_before_its_length_is_named() -> None:
    class Boasting(list):  # type: ignore[type-arg]
        def __len__(self) -> int:
            return 4

    dist = alone(1)
    source = LoadedBatches(lambda shard: Boasting([torch.ones(2)]), 1, dist)
    source.at(0, dist)
    with pytest.raises(DistroMLError, match=r"ended after 1 batches of epoch 0.* promised 4"):
        source.at(1, dist)


def test_loaders_without_any_batch_are_named() -> None:
    dist = alone(1)
    with pytest.raises(DistroMLError, match=r"no batch on any rank: len\(\) is 0"):
        LoadedBatches(lambda shard: [], 1, dist)
    with pytest.raises(DistroMLError, match="yields no batch in epoch 0"):
        LoadedBatches(lambda shard: iter(()), 1, dist).at(0, dist)


def test_samples_of_a_batch_are_counted() -> None:
    assert samples_in(torch.zeros(3, 2)) == 3
    assert samples_in(("text", {"x": torch.zeros(4)})) == 4
    assert samples_in({"scale": torch.tensor(1.0), "x": torch.zeros(4).numpy()}) == 4
    with pytest.raises(DistroMLError, match="must contain a tensor"):
        samples_in(["a", "b"])
