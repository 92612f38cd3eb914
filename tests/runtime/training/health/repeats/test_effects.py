"""What counts as a side effect of a pass, however the user's code keeps its state."""

import builtins
import functools
import io
import queue
import random
import threading
from collections import OrderedDict, deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from distroml.runtime.training.batches.builtin import Noisy, Synthetic, TensorPairs, Windows
from distroml.runtime.training.batches.indexed import IndexedBatches, as_dataset
from distroml.runtime.training.frameworks.arrays.data import Columns
from distroml.runtime.training.frameworks.arrays.watched import Watch, WatchedSamples
from distroml.runtime.training.health.repeats import effects, marks
from distroml.runtime.training.health.repeats.effects import SideEffects
from distroml.runtime.training.health.repeats.kept import ValueBackup
from tests.runtime.training.health.repeats.stateful import counter

CPU = torch.device("cpu")


def context_of(value=None, model=None):
    return SimpleNamespace(
        strategy=SimpleNamespace(adapter=SimpleNamespace(value=value), keeps_whole_model=True),
        run=SimpleNamespace(state=SimpleNamespace(model=model or nn.Linear(2, 2)), evaluated=-1),
        dist=SimpleNamespace(device=CPU),
        attempt=SimpleNamespace(has_changed_weights=False),
        backups=SimpleNamespace(current=None),
        step_context=SimpleNamespace(statistics=SimpleNamespace(restorable=set())),
        source=None,
        group=SimpleNamespace(generation=1, wait_for=None),
    )


def reason_after(context, last_pass, *, after_update=lambda: None, steps=11):
    """Return the verdict on the last of some steps, which is not one of those that are watched."""
    observer = SideEffects()
    for _ in range(steps - 1):
        observer.begin_step(context, is_audited=False)
        observer.end_pass(context)
        after_update()
    observer.begin_step(context, is_audited=False)
    last_pass()
    observer.end_pass(context)
    return observer.of_pass(context)


@pytest.fixture(autouse=True)
def _no_limit_of_time(monkeypatch):
    monkeypatch.setattr(effects, "FREE_S", float("inf"))


CHANGES = {
    "closure": (counter, lambda one: one()),
    "new key": (dict, lambda one: one.update(a=1)),
    "removed item": (lambda: [1, 1], list.pop),
    "order of keys": (lambda: OrderedDict(a=1, b=1), lambda one: one.move_to_end("a")),
    "set": (set, lambda one: one.add(1)),
    "full deque": (lambda: deque(torch.arange(300), 300), lambda one: one.append(one[0])),
    "long dict": (lambda: {at: [] for at in range(999)}, lambda one: one[500].append(1)),
    "numpy": (lambda: np.zeros(50_000), lambda one: one.put(7, 1)),
    "data of a tensor": (lambda: torch.zeros(50_000), lambda one: one.data[7].add_(1)),
    "generator": (random.Random, random.Random.random),
    "lru_cache": (lambda: functools.lru_cache(abs), lambda one: one(1)),
    "open file": (lambda: io.StringIO("a\nb"), io.StringIO.readline),
    "thread's own": (threading.local, lambda one: setattr(one, "calls", 1)),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_variable_counts_from_the_pass_that_first_changes_it(name):
    make, change = CHANGES[name]
    context = context_of(value := make())
    assert reason_after(context, lambda: None, steps=3) == ""
    assert reason_after(context, lambda: change(value), steps=3).startswith(
        "steps change self.value"
    )


@pytest.mark.parametrize("make", [queue.Queue, lambda: iter([1]), lambda: (one for one in "a")])
def test_what_is_used_up_counts_before_it_is_used(make):
    assert reason_after(context_of({"more": make()}), lambda: None).endswith(" self.value.more")


def test_the_state_of_a_hook_counts():
    model = nn.Sequential(nn.Linear(2, 2))
    model[0].register_forward_hook(counter())
    reason = reason_after(context_of(model=model), lambda: model(torch.ones(2)))
    assert reason == "steps change model.0.hooks.0.calls"


@pytest.mark.parametrize(
    "make",
    [
        lambda: nn.BatchNorm1d(2),
        lambda: nn.LSTM(2, 2),
        lambda: nn.utils.spectral_norm(nn.Linear(2, 2)),
        lambda: nn.TransformerEncoderLayer(2, 1, 2),
    ],
)
def test_layers_of_torch_have_no_side_effects(make):
    model = make()

    def update():
        for one in model.parameters():
            one.data.add_(0.1)

    context = context_of(model=model)
    assert reason_after(context, lambda: model(torch.rand(3, 2)), after_update=update) == ""


def test_a_buffer_that_is_neither_saved_nor_merged_counts():
    model = nn.Linear(2, 2)
    model.register_buffer("memory", torch.zeros(2), persistent=False)
    context = context_of(model=model)
    assert reason_after(context, lambda: model.memory.add_(1)) == "steps change model.memory"
    context.step_context.statistics.restorable = {(id(model), "memory")}
    assert reason_after(context, lambda: model.memory.add_(1)) == ""


def test_a_change_after_the_update_does_not_count():
    context = context_of(losses := [])
    assert reason_after(context, lambda: None, after_update=lambda: losses.append(1)) == ""


def test_a_change_by_an_evaluation_does_not_count():
    context, steps = context_of(scores := []), iter(range(1, 11))

    def evaluate():
        if next(steps) == 9:
            scores.append(1)
            context.run.evaluated = 9

    assert reason_after(context, lambda: None, after_update=evaluate) == ""


def test_variables_that_stay_as_they_are_are_rarely_read(monkeypatch):
    reads, plain = [], builtins.open
    monkeypatch.setattr(
        effects, "marks_of", lambda *given: reads.append(1) or marks.marks_of(*given)
    )
    assert reason_after(context_of(np.zeros(10)), lambda: None, steps=1000) == ""
    assert len(reads) < 30
    assert builtins.open is io.open is plain


def test_an_error_while_comparing_only_forbids_the_repeat(monkeypatch):
    monkeypatch.setattr(effects, "marks_of", lambda *given: 1 / 0)
    assert "cannot be compared (ZeroDivisionError" in reason_after(context_of(), lambda: None)


def test_what_a_trial_changes_unexpectedly_is_put_back():
    value = SimpleNamespace(cache={1: 2}, sums=np.zeros(2), calls=0)
    observer = SideEffects()
    with observer.undone(context_of(value)):
        value.cache[3], value.sums[0], value.calls, value.new = [4], 1, 1, 1
    assert (value.cache, value.sums.any(), value.calls, len(vars(value))) == ({1: 2}, False, 0, 3)
    assert observer.seen.startswith("steps change self.value")


@pytest.mark.parametrize("sets_up", [False, True])
def test_an_audit_that_was_asked_for_restores_data_unless_something_was_set_up(sets_up):
    helper = SimpleNamespace(hidden=None, is_ready=False)
    put_back = SideEffects().keep_attributes(context_of({"a": helper}))
    helper.hidden, helper.is_ready = torch.ones(2), sets_up
    put_back()
    assert (helper.hidden is not None, helper.is_ready) == (sets_up, sets_up)


def test_a_batch_is_restored_in_place():
    batch = SimpleNamespace(fields={"inputs": (torch.ones(2),)}, ids=list(range(5000)))
    kept = ValueBackup(CPU)
    kept.add([batch])
    batch.fields.pop("inputs")[0].mul_(2)
    batch.mask = batch.ids.pop()
    kept.put_back()
    assert (batch.fields["inputs"][0].sum(), len(batch.ids), len(vars(batch))) == (2, 5000, 2)


class Samples:
    def __init__(self, counts_reads):
        self.counts_reads, self.reads = counts_reads, 0

    def __len__(self):
        return 8

    def __getitem__(self, index):
        self.reads += self.counts_reads
        return index


def watched(samples):
    return WatchedSamples(samples, list, Watch(None, 0, samples, list))


def reason_after_reading(dataset):
    context, observer = context_of(), SideEffects()
    context.source = IndexedBatches(dataset, batch_size=4, seed=0)
    assert not observer.of_reading(context)
    dataset.batch(np.arange(4))
    return observer.of_reading(context)


@pytest.mark.parametrize(
    "dataset",
    [
        Synthetic(8, 2, 2),
        Noisy(TensorPairs(torch.zeros(8), torch.zeros(8), "zeros"), 0.1),
        Windows(np.zeros(64, np.uint8), 4, "zeros"),
        Columns(np.zeros(8), "zeros"),
        as_dataset(Samples(counts_reads=False)),
        watched(Samples(counts_reads=False)),
    ],
    ids=lambda dataset: type(dataset).__name__,
)
def test_the_bookkeeping_of_our_own_datasets_is_no_side_effect(dataset):
    assert reason_after_reading(dataset) == ""


@pytest.mark.parametrize("wrap", [as_dataset, watched])
def test_a_users_dataset_that_reading_changes_is_named(wrap):
    reason = reason_after_reading(wrap(Samples(counts_reads=True)))
    assert reason == "steps change dataset.samples.reads"
