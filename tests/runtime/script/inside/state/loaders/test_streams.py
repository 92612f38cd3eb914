"""Streams and stateful loaders give the batches of plain torch, also in a new process that begins anywhere."""

from __future__ import annotations

import random

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from distroml.runtime.script.inside.state.loaders import record, streams, witness
from distroml.runtime.script.inside.state.loaders.batches import NotRepeatable
from tests.runtime.script.inside.state.loaders.parts import (
    Broken,
    Endless,
    Inexact,
    Noisy,
    Seekable,
    Shards,
)
from tests.runtime.script.inside.state.loaders.runs import (
    PERSISTENT,
    PLACES,
    WORKERS,
    Run,
    assert_resumes,
)


def loader_of(dataset, kind=DataLoader, **options):
    return lambda: kind(dataset(), 2, collate_fn=list, **options)


@pytest.fixture
def frequent_checkpoints(monkeypatch):
    monkeypatch.setattr(streams, "CHECKPOINT_EVERY_S", 0)
    monkeypatch.setattr(streams, "MIN_BATCHES_BETWEEN", 1)


@pytest.mark.integration
@pytest.mark.parametrize("dataset", [Shards, Endless])
def test_a_stream_in_the_scripts_process(dataset):
    assert_resumes(loader_of(dataset), *PLACES, (2, 8), ahead=2)


@pytest.mark.slow
@pytest.mark.parametrize("options", [WORKERS, PERSISTENT], ids=["workers", "persistent"])
def test_a_stream_in_workers(options):
    assert_resumes(loader_of(Shards, **options), *PLACES)


def test_a_loader_that_iterates_in_its_own_way():
    class Reversing(DataLoader):
        def __iter__(self):
            for batch in super().__iter__():
                yield batch[::-1]

    assert_resumes(loader_of(Noisy, Reversing, shuffle=True), *PLACES)


@pytest.mark.usefixtures("frequent_checkpoints")
def test_a_long_stream_is_read_again_only_from_its_state_dict(capsys, monkeypatch, risks):
    monkeypatch.setattr(record, "MAX_BYTES", 80_000)
    calm = Run(loader_of(Seekable), epochs=2)
    capsys.readouterr()
    assert Run(loader_of(Seekable), epochs=2, resumes=calm.tops[0, 28]).steps == calm.steps[28:]
    assert capsys.readouterr().out.count("read") <= 12 + 60
    assert not risks


@pytest.mark.integration
@pytest.mark.usefixtures("frequent_checkpoints")
@pytest.mark.parametrize("dataset", [Inexact, Broken])
def test_a_state_dict_that_does_not_work_changes_nothing(dataset):
    assert_resumes(loader_of(dataset), (0, 20), (0, 28), epochs=2)


@pytest.mark.parametrize(
    ("module", "limit", "value", "told"),
    [
        (record, "MAX_BYTES", 40_000, "that the training also uses"),
        (streams, "MAX_REPLAY_S", 0, "to read again"),
    ],
    ids=["too many draws", "too long"],
)
def test_a_limit_is_reported_before_the_failure(monkeypatch, risks, module, limit, value, told):
    monkeypatch.setattr(module, limit, value)
    calm = assert_resumes(loader_of(Shards))
    assert told in risks[0]
    with pytest.raises(NotRepeatable, match=told):
        Run(loader_of(Shards), resumes=calm.tops[0, 7])
    assert Run(loader_of(Shards), resumes=calm.tops[1, 0]).steps == calm.steps[9:]


def test_a_stream_that_differs_in_a_new_process_is_named():
    class Unseeded(IterableDataset):
        def __iter__(self):
            return iter([torch.tensor(random.Random().random()), *range(20)])

    with pytest.raises(NotRepeatable, match="other batches"):
        Run(loader_of(Unseeded), resumes=Run(loader_of(Unseeded)).tops[0, 7])


def hugging_face(is_shuffled):
    from datasets import Dataset

    stream = Dataset.from_dict({"number": range(40)}).to_iterable_dataset(4)
    return stream.shuffle(1, buffer_size=6) if is_shuffled else stream


@pytest.mark.frameworks
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.usefixtures("frequent_checkpoints")
@pytest.mark.parametrize("options", [{}, WORKERS], ids=["alone", "workers"])
@pytest.mark.parametrize("data", ["noisy", "streaming", "shuffled"])
def test_torchdatas_loader_ends_with_its_own_state(data, options):
    from torchdata.stateful_dataloader import StatefulDataLoader

    def make():
        dataset = Noisy() if data == "noisy" else hugging_face(data == "shuffled")
        loader = StatefulDataLoader(dataset, shuffle=data == "noisy", collate_fn=list, **options)
        loader.state_dict()  # as Accelerate does, which starts the first pass
        return loader

    resumed = assert_resumes(make, (0, 0), (0, 14), (1, 0), (2, 14), limit=16)
    plain = Run(make, is_tracked=False, limit=16)
    assert repr(resumed.loader.state_dict()) == repr(plain.loader.state_dict())


@pytest.mark.usefixtures("frequent_checkpoints")
def test_a_long_stream_with_an_inexact_state_dict_goes_on_from_it_if_that_is_tolerated(monkeypatch):
    monkeypatch.setattr(streams, "MAX_REPLAY_S", 0)
    calm, told = Run(loader_of(Inexact), epochs=1), []
    with pytest.raises(NotRepeatable, match="other batches after load_state_dict"):
        Run(loader_of(Inexact), epochs=1, resumes=calm.tops[0, 20])
    with witness.tolerating(told.append):
        resumed = Run(loader_of(Inexact), epochs=1, resumes=calm.tops[0, 20])
    assert len(told) == 1
    assert resumed.steps[0][0] == (0, 20)
