"""A map-style loader gives the batches of plain torch, also in a new process that begins anywhere."""

from __future__ import annotations

import functools
import random

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler

from distroml.runtime.script.inside.state.loaders import indexed, inputs, witness
from distroml.runtime.script.inside.state.loaders.batches import NotRepeatable
from distroml.runtime.script.inside.state.loaders.tracking import track, why_not_trackable
from tests.runtime.script.inside.state.loaders.parts import (
    SAMPLES,
    Counting,
    LateGenerator,
    Lazy,
    Noisy,
    Relabelled,
    Remembering,
    Rotating,
)
from tests.runtime.script.inside.state.loaders.runs import (
    PERSISTENT,
    PLACES,
    WORKERS,
    Run,
    assert_resumes,
)


def noisy(collator=lambda: list, log=None, **options):
    return lambda: DataLoader(Noisy(log), 2, shuffle=True, collate_fn=collator(), **options)


@pytest.mark.integration
@pytest.mark.parametrize("ahead", [0, 1, 2])
def test_loading_in_the_scripts_process(ahead):
    assert_resumes(noisy(Counting), *PLACES, ahead=ahead)


@pytest.mark.slow
@pytest.mark.parametrize("collator", [LateGenerator, Counting, Remembering])
@pytest.mark.parametrize(
    ("options", "limit"),
    [(WORKERS, None), (PERSISTENT, None), (PERSISTENT, 7)],
    ids=["workers", "persistent", "persistent, with epochs that end early"],
)
def test_loading_in_workers(collator, options, limit):
    assert_resumes(noisy(collator, **options), *PLACES, limit=limit)


@pytest.mark.slow
def test_loading_in_spawned_workers():
    assert_resumes(noisy(num_workers=1, multiprocessing_context="spawn"), (0, 5), epochs=1)


@pytest.mark.integration
def test_persistent_workers_that_the_script_has_started_before_training():
    def make():
        next(iter(loader := noisy(**PERSISTENT)()))
        return loader

    assert_resumes(make, (0, 0), (1, 5))


@pytest.mark.integration("persistent")
@pytest.mark.parametrize("options", [{}, PERSISTENT], ids=["alone", "persistent"])
def test_earlier_batches_are_not_loaded_again(options, tmp_path):
    calm = Run(make := noisy(log=tmp_path / "loaded", **options))
    (tmp_path / "loaded").unlink()
    assert Run(make, resumes=calm.tops[2, 7]).steps == calm.steps[-2:]
    assert len((tmp_path / "loaded").read_text().split()) == 2 * (2 + calm.loader.num_workers)


@pytest.mark.integration
@pytest.mark.parametrize(
    "sampler",
    [
        Rotating,
        Lazy,
        functools.partial(DistributedSampler, num_replicas=1, rank=0),
        lambda samples: RandomSampler(samples, generator=torch.Generator().manual_seed(1)),
    ],
    ids=["keeps its order", "draws between steps", "set_epoch", "own generator"],
)
def test_samplers_with_state(sampler):
    samples = range(SAMPLES)
    assert_resumes(
        lambda: DataLoader(samples, 2, sampler=sampler(samples), collate_fn=list), *PLACES
    )


@pytest.mark.integration
def test_new_workers_get_the_data_that_the_lost_ones_were_started_with_or_it_is_named():
    def make(is_nested):
        return lambda: DataLoader(Relabelled(is_nested), 10, collate_fn=list, **PERSISTENT)

    assert_resumes(make(is_nested=False), (2, 5))
    with pytest.raises(NotRepeatable, match=r"'dataset\.rows' has changed since the workers"):
        Run(make(is_nested=True), resumes=Run(make(is_nested=True)).tops[2, 5])


def test_a_sampler_that_cannot_be_repeated_is_named():
    class Unseeded:
        def __iter__(self):
            return iter(random.Random().sample(range(SAMPLES), SAMPLES))

    def make():
        return DataLoader(range(SAMPLES), 2, sampler=Unseeded(), collate_fn=list)

    with pytest.raises(NotRepeatable, match="another order of samples"):
        Run(make, resumes=Run(make).tops[1, 7])
    calm, told = Run(make), []
    with witness.tolerating(told.append):
        resumed = Run(make, resumes=calm.tops[1, 7])
    assert "another order of samples" in told[0].reason
    assert [place for place, *_ in resumed.steps] == [at for at, *_ in calm.steps if at >= (1, 7)]


@pytest.mark.integration
def test_a_counter_in_workers_is_named_once_loading_again_would_take_too_long(monkeypatch, risks):
    monkeypatch.setattr(indexed, "MAX_REPLAY_S", 0)
    Run(noisy(LateGenerator, **WORKERS), epochs=1)
    assert not risks
    Run(noisy(Counting, **WORKERS), epochs=1)
    assert "changes 'collator.calls' in its workers" in risks[0]


@pytest.mark.integration("persistent")
@pytest.mark.parametrize("options", [{}, PERSISTENT], ids=["alone", "persistent"])
def test_the_position_does_not_grow_with_the_run(options):
    tops = Run(noisy(**options), epochs=8).tops
    assert len(tops[7, 8]) < 1.05 * len(tops[1, 4])


@pytest.mark.integration("workers")
@pytest.mark.parametrize("options", [{}, WORKERS], ids=["alone", "workers"])
def test_an_error_in_observing_a_loader_is_a_risk_and_changes_no_batch(monkeypatch, risks, options):
    monkeypatch.setattr(inputs, "variables", lambda *_: 1 / 0)
    assert_resumes(noisy(**options), epochs=1)
    assert "cannot be read (ZeroDivisionError" in risks[0]


def test_another_pass_within_an_epoch_leaves_its_position_alone():
    batches = track(loader := noisy()(), "training")
    batches.begin()
    next(epoch := iter(loader))
    assert len(list(loader)) == len(epoch) == 9
    assert isinstance(epoch, type(iter(loader)))
    assert batches.progress.count == 1


def test_what_cannot_be_tracked_is_named():
    assert why_not_trackable(noisy()()) is None
    assert "in_order" in str(why_not_trackable(noisy(num_workers=1, in_order=False)()))
    assert "list" in str(why_not_trackable([]))
    assert "generator" in str(why_not_trackable(one for one in ()))
