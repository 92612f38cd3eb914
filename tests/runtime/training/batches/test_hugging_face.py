"""Hugging Face's ``datasets``, of the extra ``frameworks``. All data are made here; nothing is downloaded."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest

from distroml.errors import DistroMLError
from distroml.runtime.training.batches.indexed import IndexedBatches, as_dataset
from distroml.runtime.training.batches.streamed import is_stream
from distroml.runtime.training.state.values.seeding import seed_build
from tests.runtime.training.batches.test_streamed import alone, source_of

pytestmark = pytest.mark.frameworks

SAMPLES = 20


def table() -> Any:
    import datasets  # here, or each process that collects the tests would load it, and pandas

    columns = {"x": [[i, 1.0] for i in range(SAMPLES)], "label": list(range(SAMPLES))}
    return datasets.Dataset.from_dict(columns).with_format("torch")


def test_a_table_is_read_by_index() -> None:
    batch = as_dataset(table()).batch(np.array([7, 2]))
    assert batch["label"].tolist() == [7, 2]
    assert batch["x"].tolist() == [[7, 1], [2, 1]]


def test_random_transforms_are_keyed_by_the_seed() -> None:
    def augment(rows: dict[str, list[Any]]) -> dict[str, list[Any]]:
        return {"x": [random.random() for _ in rows["x"]]}

    drawn = []
    for _ in range(2):
        source = IndexedBatches(as_dataset(table().with_transform(augment)), 5, 0)
        drawn.append([source.at(step, alone(1))[0].batch["x"].tolist() for step in range(3)])
    assert drawn[0] == drawn[1]


def test_a_split_without_a_seed_is_that_of_the_job() -> None:
    splits = []
    for _ in range(2):
        seed_build(1, "data")
        splits.append(table().train_test_split(0.25))
    first, second = splits
    together = [*first["train"]["label"], *second["test"]["label"]]
    assert sorted(int(one) for one in together) == list(range(SAMPLES))


def test_a_dict_of_splits_is_explained() -> None:
    with pytest.raises(DistroMLError, match=r"has the keys 'train', 'test'\. Return one of its"):
        as_dataset(table().train_test_split(0.25))


def test_a_stream_is_shuffled_anew_in_each_epoch() -> None:
    stream = table().to_iterable_dataset(num_shards=2).shuffle(seed=3, buffer_size=8)
    assert is_stream(stream)
    source, dist, epochs = source_of(stream, SAMPLES), alone(1), []
    for step in range(2):
        (part,) = source.at(step, dist)
        assert part.ends_epoch
        epochs.append(part.batch["label"].tolist())
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(range(SAMPLES))
    assert epochs[0] != epochs[1]
