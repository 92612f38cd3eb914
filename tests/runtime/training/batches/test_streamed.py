"""Streams of samples, read by one process with several logical shards, and by several ranks."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate

from distroml.errors import DistroMLError
from distroml.model.reports import DataCursor
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.batches.streamed import StreamedBatches, is_stream
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.step.dist import Dist
from tests.runtime.worker.rank_threads import run_ranks

SHARDS = 3


class Thinned(IterableDataset):
    """About half of the numbers up to 40, each with some noise: another half in each epoch."""

    def __iter__(self) -> Iterator[float]:
        for number in range(40):
            if random.random() < 0.5:
                yield number + float(torch.rand(())) / 2


class Numbers(IterableDataset):
    def __init__(self, count: int) -> None:
        self.count = count

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.count))


def alone(shards: int = SHARDS) -> Dist:
    return Dist(RankGroup(1, 0, 1, "127.0.0.1", lambda key, value: None), shards)


def source_of(stream: Any, batch_size: int = 4, **options: Any) -> StreamedBatches:
    def again() -> Any:
        raise AssertionError("this stream can be read more than once")

    return StreamedBatches(
        stream, options.pop("again", again), default_collate, batch_size, seed=1, **options
    )


def values_of(parts: list[LocalBatch]) -> list[float]:
    """The samples of one global batch, in order."""
    return [value for part in parts if part.samples for value in part.batch.tolist()]


def epoch_of(source: StreamedBatches, dist: Dist, step: int = 0) -> list[list[LocalBatch]]:
    """The batches from ``step`` to the end of its epoch."""
    batches = [source.at(step, dist)]
    while not batches[-1][0].ends_epoch:
        step += 1
        batches.append(source.at(step, dist))
    return batches


@pytest.mark.parametrize(
    ("count", "options", "sizes"),
    [
        (8, {}, [4, 4]),
        (9, {}, [4, 4, 1]),
        (9, {"least_samples": 2}, [4, 5]),
        (10, {"least_samples": 2}, [4, 4, 2]),
        (3, {}, [3]),
        (1, {"least_samples": 2}, [1]),
        (11, {"drop_last": True}, [4, 4]),
        (12, {"drop_last": True}, [4, 4, 4]),
    ],
)
def test_an_epoch_ends_with_the_data(count: int, options: dict[str, Any], sizes: list[int]) -> None:
    source, dist = source_of(Numbers(count), **options), alone()
    for epoch in range(3):
        batches = epoch_of(source, dist, epoch * len(sizes))
        assert [parts[0].batch_samples for parts in batches] == sizes
        assert [value for parts in batches for value in values_of(parts)] == list(range(sum(sizes)))
        assert {part.epoch for parts in batches for part in parts} == {epoch}
        assert source.cursor((epoch + 1) * len(sizes)) == DataCursor(epoch + 1, 0)


def test_a_shard_never_has_fewer_samples_than_the_model_needs() -> None:
    parts = source_of(Numbers(5), batch_size=5, least_samples=2).at(0, alone())
    assert [part.samples for part in parts] == [3, 2, 0]
    assert len(parts[2].batch) == 2, "a stand-in"


def test_a_rank_that_lost_its_place_reads_the_same_again() -> None:
    """Whatever other code has drawn meanwhile."""
    source, dist = source_of(Thinned()), alone()
    seen, saved, step = [], [], 0
    while source.cursor(step).epoch < 3:
        saved.append(source.values())
        seen.append(values_of(source.at(step, dist)))
        random.random(), torch.rand(7)
        step += 1
    assert len(set(map(tuple, seen))) == len(seen)
    for number, values in enumerate(saved):
        other = source_of(Thinned())
        other.recall(values)
        random.seed(number)
        for later in range(number, min(step, number + 3)):
            assert values_of(other.at(later, dist)) == seen[later]


def test_a_step_that_was_cut_short_gets_its_batch_again() -> None:
    source, dist = source_of(Thinned()), alone()
    for step in range(12):
        first = values_of(source.at(step, dist))
        source.recall(source.values())
        assert values_of(source.at(step, dist)) == first


def test_an_iterator_is_made_anew_for_each_epoch() -> None:
    source, dist = source_of(iter(range(6)), again=lambda: iter(range(6))), alone()
    for epoch in range(3):
        assert values_of(source.at(2 * epoch, dist)) == [0, 1, 2, 3]
        assert values_of(source.at(2 * epoch + 1, dist)) == [4, 5]


def test_a_stream_that_does_not_begin_anew_is_named() -> None:
    spent = iter(range(6))
    source, dist = source_of(spent, again=lambda: spent), alone()
    epoch_of(source, dist)
    with pytest.raises(
        DistroMLError, match=r"yields no sample in epoch 1\. .* must restart from the beginning"
    ):
        source.at(2, dist)


def test_a_run_that_continues_past_the_end_of_its_stream_is_told_so() -> None:
    with pytest.raises(DistroMLError, match="ends before batch 5 of epoch 0"):
        source_of(Numbers(10)).at(5, alone())


def test_ranks_share_a_stream() -> None:
    def work(group: RankGroup) -> list[tuple[list[float], bool]]:
        source, dist = source_of(Numbers(10)), Dist(group)
        batches = [source.at(step, dist) for step in range(3)]
        return [(values_of(parts), parts[0].ends_epoch) for parts in batches]

    assert run_ranks(2, work) == [
        [([0, 1], False), ([4, 5], False), ([8], True)],
        [([2, 3], False), ([6, 7], False), ([9], True)],
    ]


def test_a_stream_that_differs_between_ranks_is_refused() -> None:
    def work(group: RankGroup) -> str:
        source, dist = source_of(Numbers(6 + group.rank)), Dist(group)
        source.at(0, dist)
        with pytest.raises(DistroMLError) as caught:
            source.at(1, dist)
        return str(caught.value)

    for told in run_ranks(2, work):
        assert (
            "stream of ranks [1] ends at a different point than rank 0's, at batch 1 of epoch 0"
            in told
        )


@pytest.mark.parametrize(
    ("thing", "expected"),
    [
        (Numbers(3), True),
        (iter([1]), True),
        ([1, 2], False),
        ({1, 2}, False),
        (DataLoader([1, 2]), False),
        (None, False),
    ],
)
def test_what_is_a_stream(thing: object, expected: bool) -> None:
    assert is_stream(thing) is expected
