"""A held-out share is disjoint from what is trained on, representative, and always the same."""

from __future__ import annotations

from collections import Counter

import pytest

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.reading.holdout import split


def numbers(samples):
    return [sample["number"] for sample in samples]


def read(dataset, **options):
    return [n for batch in dataset.batches(64, collate=numbers, **options) for n in batch]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("size", "count"), [(0.07, 21), (0.0001, 1), (1, 1), (290, 290), (299, 299)]
)
def test_each_epoch_has_exactly_the_samples_that_are_not_held_out(member, size, count):
    trained, held = split(Dataset([member(samples=300)]), size)
    assert len(held) == count
    assert sorted(numbers(trained[:]) + numbers(held[:])) == list(range(300))
    for epoch in range(2):
        trained.set_epoch(epoch)
        assert sorted(read(trained)) == numbers(trained[:])


def test_sorted_and_alternating_classes_are_both_represented(member):
    held = numbers(split(Dataset([member()]), 0.1)[1][:])
    assert Counter(n // 100 for n in held) == dict.fromkeys(range(10), 10)
    assert 35 < sum(n % 2 for n in held) < 65


@pytest.mark.integration
def test_neither_seed_nor_ranks_change_the_split(member):
    members = [member(samples=100)]
    for seed, ranks in ((0, 1), (7, 3)):
        trained, held = split(Dataset(members, seed=seed), 4)
        assert numbers(held[:]) == [16, 44, 72, 85]  # stored jobs depend on these
        seen = [n for rank in range(ranks) for n in read(trained, rank=rank, world_size=ranks)]
        assert sorted(seen + numbers(held[:])) == list(range(100))


@pytest.mark.integration
@pytest.mark.parametrize(("size", "of_first"), [(40, 10), (1, 0)])
def test_a_mix_never_repeats_a_held_out_sample(member, size, of_first):
    mix = Dataset([member("a", 100, weight=3.0), member("b", 300, first=100)])
    trained, held = split(mix, size)
    assert sum(n < 100 for n in numbers(held[:])) == of_first
    assert set(read(trained, epochs=4)) == set(range(400)) - set(numbers(held[:]))


def test_transforms_see_the_ids_of_the_whole_dataset(member):
    whole = Dataset(
        [member(samples=40)], transform=lambda row, seed, epoch, id: (row["number"], id)
    )
    parts = split(whole, 0.25)
    assert sorted(parts[0][:] + parts[1][:]) == [(n, n) for n in range(40)]
    assert len({part.digest for part in (whole, *parts, *split(whole, 0.5))}) == 5


@pytest.mark.parametrize("size", [0.99, 40, 10**9])
def test_something_must_be_left_to_train_on(member, size):
    with pytest.raises(InvalidDataset, match="none of the 40 of a@1"):
        split(Dataset([member(samples=40)]), size)
