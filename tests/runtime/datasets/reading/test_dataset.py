"""``Dataset`` in people's own loops: by index, in batches, with transforms."""

from __future__ import annotations

import pickle
import random
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.reading import dataset as module
from distroml.runtime.datasets.reading import decoded
from distroml.runtime.datasets.reading.collating import collate
from distroml.runtime.datasets.reading.dataset import Dataset
from distroml.runtime.datasets.stores.direct import DirectSupply
from tests.runtime.datasets.samples import FORMATS, number_of


def ledger(dataset, world_size, **options):
    """The numbers in each global batch."""
    ranks = [
        dataset.batches(32, rank=rank, world_size=world_size, collate=list, **options)
        for rank in range(world_size)
    ]
    return [[number_of(one) for part in step for one in part] for step in zip(*ranks, strict=True)]


def noisy(sample, seed, epoch, id):
    drawn = random.random() + np.random.rand() + torch.rand(()).item()
    return {"number": sample["number"], "seen": [seed, epoch, id], "drawn": drawn}


@pytest.mark.integration
@pytest.mark.parametrize("kind", FORMATS)
def test_any_number_of_ranks_and_any_resume_give_each_sample_once(member, kind):
    dataset = Dataset([member(samples=200, kind=kind)])
    steps = ledger(dataset, 1, epochs=2)
    for epoch in (steps[:7], steps[7:]):
        assert sorted(number for step in epoch for number in step) == list(range(200))
    assert steps[:7] != steps[7:]
    assert ledger(dataset, 3, epochs=2) == steps
    assert ledger(dataset, 5, epochs=2, start=9) == steps[9:]


def test_a_loop_knows_its_step_and_takes_its_rank_from_the_environment(member, monkeypatch):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    batches = Dataset([member(samples=70)]).batches(32, start=1, epochs=2, drop_last=True)
    told = [(batches.step, batches.epoch, len(batch["number"])) for batch in batches]
    assert told == [(1, 0, 16), (2, 1, 16), (3, 1, 16)]
    assert len(batches) == 3


def test_a_rank_without_a_sample_has_no_weight_and_is_told_if_it_never_asks(member):
    dataset = Dataset([member(samples=33)])
    ranks = [dataset.batches(32, rank=rank, world_size=2) for rank in (0, 1)]
    assert [[one.weight for _ in one] for one in ranks] == [[1, 2], [1, 0]]
    with pytest.warns(UserWarning, match="rank 1 repeated some"):
        list(dataset.batches(32, rank=1, world_size=2))


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"rank": 2, "world_size": 2}, "rank must be"),
        ({"world_size": 65}, "all ranks together"),
        ({"start": -1}, "start must not be negative"),
        ({"drop_last": True}, "fewer than batch_size"),
    ],
)
def test_batches_that_cannot_be_are_refused(member, options, told):
    with pytest.raises(InvalidDataset, match=told):
        Dataset([member(samples=20)]).batches(64, **options)


def test_samples_are_read_by_index(member):
    dataset = Dataset([member(samples=30), member("b", samples=20, first=30)])
    assert [one["number"] for one in dataset] == list(range(50))
    assert [one["number"] for one in (dataset[-1], dataset[np.int64(3)], *dataset[28:32:3])] == [
        49,
        3,
        28,
        31,
    ]
    assert dataset.batch([40, 2])["number"].tolist() == [40, 2]
    with pytest.raises(IndexError, match=r"a@1 \+ b@1: 50 samples> has no sample 50"):
        dataset[50]
    with pytest.raises(TypeError, match=r"dataset\[0\]\['text'\]"):
        dataset["text"]


@pytest.mark.integration
def test_a_dataloader_takes_it_also_after_it_was_read_and_in_other_processes(member):
    dataset = Dataset([member(samples=100, supply=DirectSupply)])
    assert dataset[0]["number"] == pickle.loads(pickle.dumps(dataset))[0]["number"] == 0
    loader = DataLoader(dataset, batch_size=8, shuffle=True, num_workers=2)
    assert sorted(torch.cat([batch["number"] for batch in loader]).tolist()) == list(range(100))


def test_wasteful_reading_by_index_is_pointed_out(member, monkeypatch):
    monkeypatch.setattr(decoded, "IDLE_BYTES", 0)
    monkeypatch.setattr(module, "WARN_AFTER_BYTES", 20_000)
    monkeypatch.setattr(module, "WARN_AT_WASTE", 3)
    dataset = Dataset([member()])
    with pytest.warns(UserWarning, match=r"batches\(\) shuffles too") as caught:
        [dataset[number * 97 % 1000] for number in range(100)]
    assert len(caught) == 1


@pytest.mark.integration
def test_a_mix_has_its_shares_in_each_batch_and_a_digest_of_them(member):
    def mix(weight):
        return Dataset([member(weight=weight), member("b", samples=24, first=1000)])

    assert {sum(number >= 1000 for number in step) for step in ledger(mix(3), 3)} == {8}
    assert mix(3).digest != mix(2).digest
    with pytest.raises(InvalidDataset, match="weight of a@1"):
        mix(0)


# --- transforms ---


@pytest.mark.integration
def test_a_transform_gives_the_same_on_any_rank_in_any_process_and_by_index(member):
    dataset = Dataset([member(samples=64, supply=DirectSupply)], transform=noisy, seed=5)

    def read(world_size, **options):
        return {
            tuple(one["seen"]): one["drawn"]
            for rank in range(world_size)
            for batch in dataset.batches(
                16, rank=rank, world_size=world_size, epochs=2, collate=list, **options
            )
            for one in batch
        }

    drawn = read(1)
    assert sorted(drawn) == [(5, epoch, id) for epoch in (0, 1) for id in range(64)]
    assert len(set(drawn.values())) == 128
    assert read(3) == drawn
    assert list(read(1, workers=2).items()) == list(drawn.items())
    dataset.set_epoch(1)
    assert dataset[7]["drawn"] == drawn[5, 1, 7]


@pytest.mark.integration
def test_a_loop_that_sets_the_epoch_gets_the_batches_of_that_epoch(member):
    dataset = Dataset([member(samples=64)], transform=noisy)
    whole = list(dataset.batches(16, epochs=3, collate=list))
    for epoch in range(3):
        dataset.set_epoch(epoch)
        assert list(dataset.batches(16, collate=list)) == whole[4 * epoch : 4 * epoch + 4]
    assert list(dataset.batches(16, start=9, collate=list)) == whole[9:]
    assert list(dataset.batches(16, epochs=3, collate=list)) == whole


def test_a_transform_leaves_the_generators_of_the_loop_alone(member):
    def drawn(dataset):
        random.seed(1), np.random.seed(1), torch.manual_seed(1)
        list(dataset.batches(8))
        return random.random(), np.random.rand(), torch.rand(()).item()

    plain = Dataset([member(samples=16)])
    assert drawn(plain.with_transform(noisy)) == drawn(plain)


def test_transforms_follow_each_other_and_may_change_their_sample(member):
    def doubled(sample, factor=2):
        sample["number"] *= factor
        return sample

    dataset = Dataset([member()], transform=doubled).with_transform(lambda one: one["number"] + 1)
    assert [dataset[3], dataset[3]] == [7, 7]


@pytest.mark.parametrize(
    ("transform", "told"),
    [
        (lambda sample: None, "dataset prepare"),
        (lambda sample, rank: sample, r"must take \(sample\) or"),
        ("mine:change", "is a function"),
    ],
)
def test_a_transform_that_cannot_be_is_refused(member, transform, told):
    with pytest.raises(InvalidDataset, match=told):
        Dataset([member()], transform=transform)[0]


def test_an_error_in_a_transform_names_the_sample(member):
    with pytest.raises(KeyError, match="of sample 12"):
        Dataset([member()], transform=lambda sample: sample["txet"])[12]


# --- joining ---


def test_numbers_and_even_lists_become_tensors_and_the_rest_stays_a_list():
    batch = collate(
        [
            {"n": 1, "f": 1, "row": [1, 2], "ragged": [1], "s": "a", "a": np.zeros(2), "some": 1},
            {"n": 2, "f": 0.5, "row": [3, 4], "ragged": [1, 2], "s": "b", "a": np.ones(2)},
        ]
    )
    types = {name: one.dtype for name, one in batch.items() if torch.is_tensor(one)}
    assert types == {"n": torch.int64, "f": torch.float32, "row": torch.int64, "a": torch.float64}
    assert batch["row"].tolist() == [[1, 2], [3, 4]]
    assert (batch["ragged"], batch["s"], batch["some"]) == ([[1], [1, 2]], ["a", "b"], [1, None])
    inputs, targets = collate([(torch.zeros(3), 0), (torch.ones(3), 1)])
    assert (inputs.shape, targets.tolist()) == ((2, 3), [0, 1])


@pytest.mark.integration
def test_a_program_without_torch_gets_arrays():
    program = (
        "import sys; from distroml.runtime.datasets.reading.dataset import collating;"
        "print(type(collating.collate([1, 2])).__name__, 'torch' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout == "ndarray False\n", done.stderr
