"""The parts of the checks that decide within one process: checksums, skipped updates and the order of epochs."""

import dataclasses

import numpy as np
import pytest
import torch
from torch.utils.data import DistributedSampler

from distroml.model.jobs.evidence import replicas
from distroml.runtime.script.inside.injected.evidence.watching.replicas import checksums, looks
from distroml.runtime.script.inside.injected.evidence.watching.replicas.order import Orders
from distroml.runtime.script.inside.injected.evidence.watching.replicas.updates import Updates


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_any_flipped_bit_changes_a_sum_and_no_layout_does(dtype):
    weight = torch.rand(4, 3, 5, 5).to(dtype)
    total = checksums.sum_of_bits(torch, weight).item()
    assert checksums.sum_of_bits(torch, weight.to(memory_format=torch.channels_last)) == total
    for bit in range(8 * weight.element_size()):
        flipped = weight.clone()
        flipped.view(-1).view(torch.uint8)[bit // 8] ^= 1 << bit % 8
        assert checksums.sum_of_bits(torch, flipped) != total


def checksum(arguments):
    plain, scalars = checksums.of_arguments(torch, arguments)
    return checksums.combined([*plain, *(scalar.item() for scalar in scalars)])


@dataclasses.dataclass
class Batch:
    inputs: object


@pytest.mark.parametrize(
    "batch",
    [
        lambda at: torch.eye(9)[at],
        lambda at: torch.eye(9, dtype=torch.bool)[[at, 0]].T[:, 0],
        lambda at: {"time": torch.ones(2), "texts": [str(at)]},
        lambda at: Batch((torch.ones(0), np.full(3, at))),
        lambda at: torch.tensor(at),
    ],
    ids=["one-hot", "strided", "texts", "arrays", "scalar"],
)
def test_batches_that_differ_anywhere_have_different_checksums(batch):
    assert checksum(batch(1)) == checksum(batch(1)) != checksum(batch(2))


@pytest.mark.parametrize("hidden", [object(), torch.eye(2).to_sparse(), [1] * 1000])
def test_a_batch_with_a_part_that_cannot_be_read_has_no_checksum(hidden):
    with pytest.raises(checksums.NotReadable):
        checksum([torch.ones(2), hidden])


def test_the_first_steps_after_a_start_are_looked_at_and_then_the_powers_of_two():
    steps = [101]
    while steps[-1] < 1000:
        steps.append(looks.look_after(steps[-1], 101))
    assert steps == [*range(101, 101 + replicas.FIRST_STEPS), 128, 256, 512, 1024]


def first_finding(is_bad, scale=65536.0, least=0.0):
    updates = Updates()
    for step in range(1, 300):
        if found := updates.note(step, is_bad=is_bad(step, scale), scale=scale):
            return found
        if scale is not None and is_bad(step, scale):
            scale = max(least, scale / 2)
    return None


def test_a_scaler_that_looks_for_its_scale_or_a_nan_now_and_then_is_no_finding():
    assert first_finding(lambda step, scale: scale > 8, scale=2.0**40) is None
    assert first_finding(lambda step, scale: step % 10 == 0) is None
    assert first_finding(lambda step, scale: step % 2 == 0, scale=None) is None


def test_updates_that_keep_failing_are_found_also_if_the_script_props_up_the_scale():
    assert first_finding(lambda step, scale: step > 12) == [13, 24, 32, 2.0**-7]
    assert first_finding(lambda step, scale: step > 12, least=128.0) == [13, 64, 64, 128.0]
    assert first_finding(lambda step, scale: step > 12, scale=None) == [13, 24, 32, None]


class Training:
    def __init__(self):
        self.orders, self.step, self.found = Orders(), 0, None
        self.samplers = [DistributedSampler(range(20), 2, 0) for _ in range(2)]

    def begin(self, at=0, epoch=None):
        if epoch is not None:
            self.samplers[at].set_epoch(epoch)
            self.orders.note_epoch(self.samplers[at])
        indices = iter(self.samplers[at])
        self.orders.note_pass(self.samplers[at], indices, self.step, "train.py:7")
        return indices

    def train(self, indices, between=bool):
        for _ in indices:
            self.found = self.found or self.orders.stepped()
            self.step += 1
            between()


def validates(run, epoch):
    run.train(run.begin(epoch=epoch))
    list(run.begin(1))


def validates_a_little_within_epochs(run, epoch):
    run.train(run.begin(epoch=epoch), lambda: run.step % 4 or next(run.begin(1)))


def peeks(run, epoch):
    next(run.begin())
    run.train(run.begin(epoch=epoch))


def has_three_loops_in_an_epoch(run, epoch):
    for _ in range(3):
        run.train(run.begin(epoch=epoch))


@pytest.mark.parametrize(
    "one_epoch", [validates, validates_a_little_within_epochs, peeks, has_three_loops_in_an_epoch]
)
def test_an_order_that_training_does_not_repeat_in_each_epoch_is_no_finding(one_epoch):
    run = Training()
    for epoch in range(6):
        one_epoch(run, epoch)
    assert run.found is None


@pytest.mark.parametrize(("epoch", "step"), [(None, 11), (0, 31)])
def test_training_on_the_same_order_again_is_found(epoch, step):
    run = Training()
    for _ in range(5):
        run.train(run.begin(epoch=epoch))
    assert run.found == [step, epoch is not None, "train.py:7"]
