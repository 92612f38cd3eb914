"""Loaders give each batch to one rank, and the same ones from wherever they are restored."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.elastic.batches import Batches
from tests.runtime.script.inside.elastic.scripts import Noisy

NUMBERS: Any = range(10)


class Stream(IterableDataset[float]):
    def __iter__(self) -> Iterator[float]:
        return (number + random.random() for number in NUMBERS)


class Resumable:
    at = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        while self.at < 5:
            self.at += 1
            yield torch.rand(1) + self.at
        self.at = 0

    def state_dict(self) -> int:
        return self.at

    def load_state_dict(self, at: int) -> None:
        self.at = at


def of_rank(loader: Any, rank: int = 1, size: int = 3, sharded: bool | None = None) -> Batches:
    return Batches(loader, lambda: (rank, size), seed=0, sharded=sharded)


def take(batches: Batches, count: int) -> list[Any]:
    return [batch.tolist() for batch in islice(batches, count)]


@pytest.mark.integration
@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize(
    "make",
    [
        lambda: DataLoader(Noisy(), 9, shuffle=True),
        lambda: DataLoader(Noisy(), None, shuffle=True, generator=torch.Generator()),
        lambda: DataLoader(Stream(), 2),
        Resumable,
    ],
)
def test_batches_resume_identically_from_any_position(
    make: Callable[[], Any], sharded: bool
) -> None:
    expected = take(of_rank(make(), sharded=sharded), 12)
    first = of_rank(make(), sharded=sharded)
    for done in range(12):
        second = of_rank(make(), sharded=sharded)
        second.load_state_dict(first.state_dict())
        assert take(second, 12 - done) == expected[done:]
        next(first)


def test_each_sample_comes_once_per_epoch_while_the_world_shrinks() -> None:
    seen, state = [], of_rank(NUMBERS).state_dict()
    for size in (4, 3, 3, 3, 2, 1, 4):
        ranks = [of_rank(DataLoader(NUMBERS, shuffle=True), rank, size) for rank in range(size)]
        for rank_batches in ranks:
            rank_batches.load_state_dict(state)
            seen.append(next(rank_batches).item())
        state = ranks[0].state_dict()
    assert sorted(seen[:10]) == sorted(seen[10:]) == list(NUMBERS)
    assert seen[:10] != seen[10:]


def test_a_distributed_sampler_decides_by_itself() -> None:
    sampler: DistributedSampler[int] = DistributedSampler(NUMBERS, 3, 1)
    loader, expected = DataLoader(NUMBERS, 2, sampler=sampler), []
    for epoch in range(3):
        sampler.set_epoch(epoch)
        expected += [batch.tolist() for batch in loader]
    assert take(of_rank(loader), 6) == expected


def test_loading_processes_change_nothing_and_no_generator_moves() -> None:
    before = torch.get_rng_state().tolist(), random.getstate()
    here, there = (DataLoader(Noisy(), 4, shuffle=True, num_workers=count) for count in (0, 1))
    assert take(of_rank(here), 5) == take(of_rank(there), 5)
    assert (torch.get_rng_state().tolist(), random.getstate()) == before


@pytest.mark.parametrize(
    ("loader", "said"),
    [
        (iter(NUMBERS), "can be iterated again"),
        (DataLoader(NUMBERS, 11, drop_last=True), "has no batch in epoch 0"),
        (DataLoader(Stream(), num_workers=1, persistent_workers=True), "persistent_workers"),
    ],
)
def test_what_cannot_be_repeated_is_refused(loader: Any, said: str) -> None:
    with pytest.raises(DistroMLError, match=said):
        next(of_rank(loader))
