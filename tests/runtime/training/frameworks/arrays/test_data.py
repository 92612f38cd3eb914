"""Datasets, batches and memory, as a framework gets them."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from distroml.errors import DistroMLError, InvalidDataset
from distroml.runtime.training.frameworks.arrays.adapter import ArrayAdapter
from distroml.runtime.training.frameworks.arrays.compiling import part_sizes
from distroml.runtime.training.frameworks.arrays.data import Columns, as_numpy
from distroml.runtime.training.frameworks.arrays.memory import ALIGNMENT_BYTES, as_array, overwrite
from distroml.spec import convert_spec


def test_columns_and_single_samples_give_the_same_batch() -> None:
    images, words, labels = np.arange(12.0).reshape(3, 2, 2), ["a", "bc", "d"], [7, 8, 9]
    columns = Columns(({"image": images, "word": words}, torch.tensor(labels), None), "dataset")
    samples = [({"image": images[at], "word": words[at]}, labels[at], None) for at in (2, 0)]
    expected = ({"image": images[[2, 0]], "word": np.array(["d", "a"])}, np.array([9, 7]), None)
    for batch in (columns.batch(np.array([2, 0])), ArrayAdapter().collate(samples)):
        np.testing.assert_equal(as_numpy(batch), expected)


@pytest.mark.parametrize(
    ("columns", "told"),
    [
        ((np.ones(3), np.ones(4)), r"dataset\[0\] has 3, dataset\[1\] has 4"),
        (((np.ones(2), 1), (np.ones(2), 0)), "return single samples in a list"),
        ({"tokens": [[1], [1, 2]]}, r"dataset\['tokens'\] differs in shape"),
        ({}, "has no array"),
    ],
)
def test_arrays_without_a_row_for_each_sample_are_refused(columns: Any, told: str) -> None:
    with pytest.raises(InvalidDataset, match=told):
        Columns(columns, "dataset")


def test_only_memory_that_is_not_aligned_is_copied() -> None:
    bucket = torch.arange(8.0)
    assert as_array(bucket).ctypes.data == bucket.data_ptr()
    assert as_array(bucket[1:]).ctypes.data % ALIGNMENT_BYTES == 0


@pytest.mark.parametrize("new", [{"b": np.ones(2, np.float32)}, {"b": np.ones(1)}, {}])
def test_state_of_another_form_is_refused_before_anything_has_changed(new: dict[str, Any]) -> None:
    state = {"a": torch.zeros(1), "b": torch.zeros(1)}
    with pytest.raises(DistroMLError, match="'b'"):
        overwrite([(state, {"a": np.ones(1, np.float32)} | new)])
    assert not state["a"].any()


@pytest.mark.parametrize(
    ("knobs", "samples", "sizes"),
    [
        ({}, 23, [1, 3, 4]),
        ({"drop_last": True}, 23, [3, 4]),
        ({"accumulate": 2}, None, [1, 2]),
        ({}, 6, [2]),
    ],
)
def test_a_spare_knows_each_size_of_batch(
    knobs: dict[str, Any], samples: int | None, sizes: list[int]
) -> None:
    spec = convert_spec(
        {"resources": {"workers": 3}, "hyperparameters": {"batch_size": 10} | knobs}
    )
    assert part_sizes(spec, samples) == sizes
