from __future__ import annotations

from collections import UserDict, namedtuple
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.batches.indexed import IndexedBatches, as_dataset
from distroml.runtime.training.batches.loaded import LoadedBatches, collating_in_parts
from distroml.runtime.training.batches.parts import Cutting, has_packed_rows, parts_of
from distroml.runtime.training.batches.streamed import StreamedBatches
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.strategies.asynchronous.solo import SoloRanks

Pair = namedtuple("Pair", "inputs targets")
ROWS = torch.arange(10).view(5, 2)
BATCHES: dict[str, Any] = {
    "tensor": ROWS,
    "pair": (ROWS, torch.arange(5)),
    "named pair": Pair(ROWS, torch.arange(5)),
    "dict with texts": {"rows": ROWS, "texts": ["a", "b", "c", "d", "e"], "scale": torch.ones(1)},
    "mapping": UserDict(rows=ROWS),
    "nested": [{"rows": [ROWS]}, torch.arange(5)],
}


def lengths(value: Any) -> set[int]:
    """Return the lengths of all values in a batch that were split."""
    if isinstance(value, torch.Tensor):
        return {len(value)}
    if isinstance(value, (dict, UserDict)):
        return set().union(*(lengths(one) for name, one in value.items() if name != "scale"))
    if isinstance(value, str):
        return set()
    if all(isinstance(one, str) for one in value):
        return {len(value)}
    return set().union(*map(lengths, value))


@pytest.mark.parametrize("name", BATCHES)
def test_all_that_has_a_row_for_each_sample_is_cut(name: str) -> None:
    parts = parts_of(BATCHES[name], 5, Cutting(3))
    assert [samples for _, samples in parts] == [2, 2, 1]
    for part, samples in parts:
        assert type(part) is type(BATCHES[name])
        assert lengths(part) == {samples}


def test_no_part_has_fewer_samples_than_the_model_needs() -> None:
    assert [samples for _, samples in parts_of(ROWS, 5, Cutting(4, 2))] == [3, 2]
    assert [samples for _, samples in parts_of(ROWS[:1], 1, Cutting(4))] == [1]
    ((stand_in, samples),) = parts_of(ROWS, 0, Cutting(4))
    assert stand_in is ROWS
    assert samples == 0


def test_a_batch_without_rows_stays_whole_unless_the_job_is_strict(request) -> None:
    assert parts_of("a graph", 5, Cutting(2)) == [("a graph", 5)]
    request.getfixturevalue("strict_job")
    with pytest.raises(DistroMLError, match="has none of 5 rows"):
        parts_of({"graph": torch.ones(7)}, 5, Cutting(2))


ALONE = SoloRanks(LogicalShards(1, 0, 1))
PICTURES = [torch.full((rows,), number) for number, rows in enumerate([2, 0, 1, 1])]


def packed(samples):
    """As many rows as there are samples, by chance."""
    return {"rows": torch.tensor([len(one) for one in samples]), "patches": torch.cat(samples)}


def loaded(workers=0):
    loader = DataLoader(PICTURES, 4, collate_fn=packed, num_workers=workers)
    source = LoadedBatches(lambda _: collating_in_parts(loader, Cutting(2)), 0, ALONE)
    assert loader.collate_fn is packed
    return source


SOURCES = {
    "indexed": lambda: IndexedBatches(as_dataset(PICTURES, packed), 4, 0, parts=4),
    "stream": lambda: StreamedBatches(PICTURES, list, packed, 4, 0, parts=2),
    "loader": loaded,
    "loader with a worker": lambda: loaded(workers=1),
}


@pytest.mark.parametrize("name", SOURCES)
def test_samples_are_cut_before_they_are_collated(name):
    (shard,) = SOURCES[name]().at(0, ALONE)
    parts = parts_of(shard.batch, shard.samples, Cutting(4))
    assert len(parts) > 1
    assert sum(samples for _, samples in parts) == shard.samples == 4
    for part, samples in parts:
        assert (len(part["rows"]), part["rows"].sum()) == (samples, len(part["patches"]))


def test_a_job_of_the_first_arithmetic_collates_first(first_arithmetic):
    (shard,) = SOURCES["indexed"]().at(0, ALONE)
    assert len(shard.batch["rows"]) == 4


def test_a_loader_with_packed_rows_is_not_cut_even_where_they_fit(warning_job, capfd):
    first = {"rows": ROWS, "scale": np.ones(3), "patches": torch.ones(7)}
    assert not has_packed_rows(first, 5, None)
    assert not has_packed_rows(first | {"rows": ROWS + 1}, 5, first)
    batches = [{"rows": ROWS, "patches": torch.ones(rows)} for rows in (7, 6, 5)]
    source = LoadedBatches(lambda _: batches, 0, ALONE, checks_rows=True)
    for step, batch in enumerate(batches):
        (shard,) = source.at(step, ALONE)
        assert parts_of(shard.batch, shard.samples, Cutting(2)) == [(batch, 5)]
    assert "".join(capfd.readouterr()).count("define slice_batch") == 1


def test_a_whole_batch_with_rows_that_may_be_packed_is_not_cut(request):
    batch = {"rows": ROWS, "patches": torch.ones(7)}
    assert parts_of(batch, 5, Cutting(2)) == [(batch, 5)]
    request.getfixturevalue("first_arithmetic")
    assert [len(part["patches"]) for part, _ in parts_of(batch, 5, Cutting(2))] == [7, 7]


def test_the_adapter_may_cut_them_itself():
    parts = parts_of("abcde", 5, Cutting(2), lambda batch, begin, end: batch[begin:end])
    assert parts == [("abc", 3), ("de", 2)]


@pytest.mark.parametrize(
    ("slice_batch", "is_hook"),
    [
        (lambda self, batch, n: batch[:n], False),
        (lambda self, batch, n, dim=0: batch.narrow(dim, 0, n), False),
        (staticmethod(lambda batch, n: batch[:n]), False),
        (8, False),
        (lambda self, batch, begin, end: batch[:, begin:end], False),
        (lambda self, batch, start, stop: -batch[start:stop], True),
        (lambda self, batch, begin=0, end=None: -batch[begin:end], True),
        (lambda self, batch, *span: -batch[slice(*span)], True),
    ],
)
def test_an_older_adapter_may_have_another_slice_batch(slice_batch, is_hook):
    adapter = type("Own", (FrameworkAdapter,), {"slice_batch": slice_batch})()
    parts = parts_of(ROWS, 5, Cutting(2), adapter.slice_batch)
    assert [len(part) for part, _ in parts] == [3, 2]
    assert torch.cat([part for part, _ in parts]).equal(-ROWS if is_hook else ROWS)
