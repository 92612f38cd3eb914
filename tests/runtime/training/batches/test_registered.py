"""Registered datasets as batches: for adapters, for the built-in models, and for ``distroml.elastic``."""

from __future__ import annotations

import json
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import distroml
from distroml.errors import DistroMLError, InvalidDataset, InvalidSpec
from distroml.model.datasets.dataset import Lanes
from distroml.runtime.datasets.reading.dataset import Dataset, Member
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.adapter.builtin import adapter as builtin
from distroml.runtime.training.adapter.builtin.registered import read_by_built_in
from distroml.runtime.training.adapter.job_data import shaped_for
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.batches.registered import Registered, RegisteredBatches
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.step.weighting.shares import IGNORED
from distroml.runtime.training.strategies.asynchronous.solo import SoloRanks
from distroml.runtime.worker.batch_sources import resume
from distroml.spec import convert_spec
from tests.runtime.datasets.indexed import dataset_of, index_of
from tests.runtime.datasets.samples import CONTEXT, VOCABULARY, record, write_dataset

SAMPLES = 33
FIRST = np.arange(4)


def opened(directory: Path, kind: str = "jsonl", samples: int = SAMPLES) -> Dataset:
    place = write_dataset(kind, directory / f"{kind}-{samples}", samples)
    return Dataset([Member(f"{kind}@1", index_of(place), DirectSupply(LocalStore(place)))])


def shaped(dataset: Dataset, kind: type = FrameworkAdapter, **options: Any) -> Registered:
    adapter = kind()
    adapter.spec = convert_spec({"entrypoint": "own:Adapter", "dataset_options": options})
    return shaped_for(adapter, dataset)


def batch_of(source: RegisteredBatches, step: int, ranks: int, shards: int) -> list[LocalBatch]:
    views = (SoloRanks(LogicalShards(shards, rank, ranks)) for rank in range(ranks))
    return [part for view in views for part in source.at(step, view)]


class OwnForward(FrameworkAdapter):
    def forward(self, module: nn.Module, batch: Any) -> Any:
        return module(batch["x"])


class Noisy(FrameworkAdapter):
    def collate(self, samples: list[Any]) -> Any:
        return [(one["number"], random.random()) for one in samples]


def doubled(sample: dict[str, Any]) -> dict[str, Any]:
    return {"twice": 2 * sample["number"], "label": sample["label"]}


def of_its_own_size(sample: dict[str, Any], seed: int, epoch: int, id: int) -> dict[str, Any]:
    return sample | {"image": sample["image"][: 4 + id % 3]}


# --- for adapters ---


@pytest.mark.frameworks
@pytest.mark.parametrize("suffix", ["parquet", "feather", "csv"])
def test_the_index_that_pandas_writes_is_an_input_only_by_name(suffix: str, tmp_path: Path) -> None:
    import pandas as pd

    frame = pd.DataFrame({"x": [0.5, 1.5, 2.5], "label": [0, 1, 1]}, index=[7, 3, 4])
    frame.index.name = "row" if suffix == "feather" else None
    getattr(frame, f"to_{suffix}")(tmp_path / f"a.{suffix}")
    getattr(frame.reset_index(drop=True), f"to_{suffix}")(tmp_path / f"b.{suffix}")
    dataset = dataset_of(tmp_path)
    [name] = set(dataset[0]) - {"x", "label"}
    assert f"index of the rows, as pandas writes it: {name!r}" in "".join(
        dataset.members[0].index.summary.warnings
    )
    assert shaped(dataset, targets="label").batch(np.array([0, 4]))[0].tolist() == [[0.5], [1.5]]
    named = shaped(dataset, inputs=f"x,{name}", targets="label")
    assert named.batch(np.array([0]))[0].tolist() == [[0.5, 7]]


def test_an_adapter_gets_the_types_of_the_fields(tmp_path: Path) -> None:
    rows = [{"x": [1, 2], "y": 1, "id": 1}, {"x": [0.5, 2], "y": 0.5, "id": 2**64 - 1}]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    dataset, first = dataset_of(tmp_path), np.array([0])
    batch = shaped(dataset, OwnForward).batch(first)
    assert [one.dtype for one in batch.values()] == [torch.float32, torch.float32, torch.uint64]
    pair = shaped(dataset, inputs="x", targets="y").batch(first)
    assert [one.dtype for one in pair] == [torch.float32, torch.float32]
    for data in (dataset, dataset.with_transform(dict)):
        assert shaped(data, inputs="x", targets="id").batch(FIRST[:2])[1].tolist() == [1, 2**64 - 1]


def test_the_default_forward_gets_pairs_of_tokens_images_and_tables(tmp_path: Path) -> None:
    inputs, targets = shaped(opened(tmp_path, "tokens")).batch(FIRST)
    assert (inputs.shape, inputs.dtype) == ((4, CONTEXT), torch.int64)
    assert torch.equal(inputs[:, 1:], targets[:, :-1])

    inputs, targets = shaped(opened(tmp_path, "images"), side=4).batch(FIRST)
    assert (inputs.shape, inputs.dtype, targets.shape) == ((4, 3, 4, 4), torch.float32, (4,))
    assert 0 <= inputs.min() < inputs.max() <= 1

    table = shaped(opened(tmp_path, "csv"), inputs="x0, x1,x2,x3", targets="label")
    inputs, targets = table.batch(FIRST)
    assert inputs.tolist() == [record(number)["x"] for number in range(4)]
    assert targets.tolist() == [record(number)["label"] for number in range(4)]


def test_inputs_that_are_not_named_keep_the_order_of_the_first_sample(tmp_path: Path) -> None:
    (tmp_path / "t.jsonl").write_text('{"a": 1, "b": 2, "y": 0}\n{"b": 2, "y": 1, "a": 1}\n')
    dataset = Dataset([Member("t@1", index_of(tmp_path), DirectSupply(LocalStore(tmp_path)))])
    built_in, _ = for_model(dataset, "mlp", targets="y", classes=2)
    for data in (shaped(dataset, targets="y"), built_in):
        assert data.batch(FIRST[:2])[0].tolist() == [[1, 2], [1, 2]]


def test_an_own_forward_gets_the_fields_unless_the_job_names_some(tmp_path: Path) -> None:
    dataset = opened(tmp_path)
    assert shaped(dataset, OwnForward).batch(FIRST)["number"].tolist() == [0, 1, 2, 3]
    named = shaped(dataset, OwnForward, transform=f"{__name__}:doubled", targets="label")
    assert named.batch(FIRST)[0].tolist() == [[0], [2], [4], [6]]


@pytest.mark.parametrize(
    ("kind", "options", "said"),
    [
        ("jsonl", {}, "dataset_options.inputs .* have: number, x, label, text"),
        ("jsonl", {"inputs": "x", "targets": "lable"}, "no field 'lable' .*perhaps label"),
        ("jsonl", {"targets": "label"}, "'text' does not hold numbers"),
        ("jsonl", {"inputs": "x"}, "name the field to predict"),
        ("images", {"side": "big"}, "side is a number of pixels"),
        ("images", {"transform": f"{__name__}:of_its_own_size"}, "shapes .*side scales images"),
    ],
)
def test_what_makes_no_pair_is_named(
    tmp_path: Path, kind: str, options: dict[str, Any], said: str
) -> None:
    with pytest.raises(InvalidDataset, match=said):
        shaped(opened(tmp_path, kind), **options).batch(FIRST)


@pytest.mark.parametrize("name", ["no_such_module:f", f"{__name__}:missing", "without colon"])
def test_a_transform_that_is_not_there_is_an_error_of_the_spec(tmp_path: Path, name: str) -> None:
    with pytest.raises(InvalidSpec, match=r"dataset_options\.transform"):
        shaped(opened(tmp_path), transform=name)


@pytest.mark.integration
def test_a_shard_has_the_same_samples_and_draws_on_any_number_of_ranks(tmp_path: Path) -> None:
    source = RegisteredBatches(shaped(opened(tmp_path), Noisy), 8, seed=3, epochs=2)
    steps = [batch_of(source, step, 1, 3) for step in range(5)]
    assert [batch_of(source, step, 3, 3) for step in reversed(range(5))] == steps[::-1]
    counted = [number for step in steps for one in step if one.samples for number, _ in one.batch]
    assert sorted(counted) == list(range(SAMPLES))
    assert [(one.samples, len(one.batch), one.ends_epoch) for one in steps[4]] == [
        (1, 1, True),
        (0, 1, True),
        (0, 1, True),
    ]


@pytest.mark.parametrize(("option", "last"), [({"drop_last": True}, 8), ({"least_samples": 2}, 9)])
def test_one_sample_that_is_left_is_dropped_or_joins_the_batch_before(
    tmp_path: Path, option: dict[str, Any], last: int
) -> None:
    source = RegisteredBatches(shaped(opened(tmp_path), Noisy), 8, seed=3, **option)
    assert source.batches_per_epoch == 4
    assert sum(one.samples for one in batch_of(source, 3, 2, 2)) == last


def test_a_job_does_not_go_on_with_other_data_than_it_began_with(tmp_path: Path) -> None:
    first, other = (
        RegisteredBatches(shaped(opened(tmp_path, samples=count)), 8, seed=3) for count in (33, 34)
    )
    run = Run(builtin.load_adapter(convert_spec({})).new_state(), data=first.values())
    run.state.step = 3
    resume(first, run, is_of_another_job=False, rank=0)
    with pytest.raises(InvalidDataset, match="The first 3 steps have read jsonl@1"):
        resume(other, run, is_of_another_job=False, rank=0)
    resume(other, run, is_of_another_job=True, rank=1)
    assert run.data == other.values()


# --- for the built-in models ---


def for_model(dataset: Dataset, model: str, **options: Any) -> tuple[Registered, nn.Module]:
    spec = convert_spec({"model": model, "dataset": "some", "dataset_options": options})
    adapter = builtin.RegisteredAdapter()
    adapter._data, adapter._arguments = read_by_built_in(dataset, spec)
    return adapter._data, adapter.build_model(spec)


@pytest.mark.parametrize(
    ("model", "kind", "options", "scores"),
    [
        ("transformer", "tokens", {}, (4, CONTEXT, VOCABULARY)),
        ("transformer", "tokens", {"vocabulary": 300}, (4, CONTEXT, 300)),
        ("transformer", "webdataset", {}, (4, 64, 256)),
        ("cnn", "images", {"side": 6}, (4, 4)),
        ("mlp", "images", {}, (4, 4)),
        ("cnn", "parquet", {"inputs": "x,number", "targets": "label", "classes": 2}, (4, 2)),
    ],
)
def test_a_built_in_model_takes_its_shape_from_the_dataset(
    tmp_path: Path, model: str, kind: str, options: dict[str, Any], scores: tuple[int, ...]
) -> None:
    data, module = for_model(opened(tmp_path, kind), model, **options)
    batch = data.batch(FIRST)
    outputs = module(batch[0])
    assert outputs.shape == scores
    assert FrameworkAdapter().loss(outputs, batch).isfinite()


def test_of_a_short_text_the_padding_is_not_predicted(tmp_path: Path) -> None:
    _, targets = for_model(opened(tmp_path, "text"), "transformer")[0].batch(FIRST)
    assert bytes(targets[1][targets[1] != IGNORED].tolist()) == b"sample 1 says more\n"


@pytest.mark.parametrize(
    ("model", "kind", "options", "said"),
    [
        ("mlp", "tokens", {}, "Use model: transformer"),
        ("mlp", "jsonl", {"inputs": "x", "targets": "label"}, "set dataset_options.classes"),
        ("mlp", "jsonl", {"inputs": "x", "targets": "number", "classes": 2}, "target 2, which"),
        ("transformer", "images", {}, "one field with text or tokens"),
        ("transformer", "jsonl", {"inputs": "x"}, "the field 'x' has"),
        ("transformer", "tokens", {"vocabulary": 2}, "the vocabulary has 2"),
    ],
)
def test_a_built_in_model_says_what_it_cannot_read(
    tmp_path: Path, model: str, kind: str, options: dict[str, Any], said: str
) -> None:
    with pytest.raises(InvalidDataset, match=said):
        for_model(opened(tmp_path, kind), model, **options)[0].batch(FIRST)


# --- for distroml.elastic ---


def elastic_run(**options: Any) -> Any:
    model = nn.Linear(4, 1)
    return distroml.elastic(model, torch.optim.SGD(model.parameters(), lr=0.1), **options)


def test_an_elastic_loop_goes_on_where_its_saved_state_was(tmp_path: Path) -> None:
    dataset, saved = opened(tmp_path), tmp_path / "state"

    def numbers(steps: int, batch_size: int = 8) -> list[int]:
        run = elastic_run(save_to=saved)
        batches = run.batches(dataset, batch_size=batch_size, seed=5)
        return [number for _ in run.steps(steps) for number in next(batches)["number"].tolist()]

    plain = [number for one in dataset.batches(8, seed=5) for number in one["number"].tolist()]
    assert numbers(2) + numbers(5) == plain
    with pytest.raises(DistroMLError, match="has read jsonl@1"):
        numbers(9, batch_size=4)
    dataset = Dataset([replace(dataset.members[0], lanes=Lanes(count=1, window_chunks=1))])
    with pytest.raises(DistroMLError, match="sample order"):
        numbers(9)


def test_options_of_run_batches_that_would_have_no_effect_are_refused(tmp_path: Path) -> None:
    dataset = opened(tmp_path)
    for loader, options, said in (
        (dataset, {}, "batch_size of run.batches"),
        (dataset, {"batch_size": 4, "sharded": True}, "leave 'sharded' out"),
        (dataset, {"batch_size": 64, "drop_last": True}, "fewer samples than batch_size"),
        (dataset.batches(4), {}, "the dataset itself"),
        ([1, 2], {"batch_size": 4}, "makes its batches itself"),
    ):
        with pytest.raises(DistroMLError, match=said):
            elastic_run().batches(loader, **options)
