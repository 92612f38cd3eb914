"""A skipped step is the ``continue`` of a plain loop, for any source of batches, strategy and failure."""

import pytest
import torch
from torch.utils.data import DataLoader

from distroml.errors import InvalidSpec
from distroml.runtime.training.batches.indexed import IndexedBatches, as_dataset
from distroml.runtime.training.batches.registered import RegisteredBatches
from distroml.runtime.training.checkpointing.checkpointer import model_of, read_checkpoint
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.health.divergence.skipping import pass_over
from distroml.runtime.training.strategies.asynchronous.solo import SoloRanks
from tests.runtime.training.batches.test_registered import opened, shaped
from tests.runtime.training.health.divergence import spiking
from tests.runtime.training.health.divergence.jobs import ADAPTERS, STRATEGIES, result_of, spoiled
from tests.runtime.training.strategies.harness import ALL, Kill, Resize, job, play, undisturbed

ALONE = SoloRanks(LogicalShards(1, 0, 1))
SOURCES = ["Indexed", "Streamed", "Loaded", "LoadedWithoutLength"]


def epochs_of(source):
    if source != "Indexed":
        return [list(DataLoader(spiking.samples(), spiking.BATCH))] * 3
    batches = IndexedBatches(as_dataset(spiking.samples()), spiking.BATCH, 0)
    return [[batches.at(6 * epoch + at, ALONE)[0].batch for at in range(6)] for epoch in range(3)]


@pytest.mark.integration("Streamed")
@pytest.mark.parametrize("source", SOURCES)
def test_skip_steps_matches_a_plain_loop_bit_for_bit(agent, source):
    spec = job(
        workers=1,
        entrypoint=f"{ADAPTERS}:{source}",
        steps=None,
        hyperparameters={"batch_size": spiking.BATCH, "epochs": 3},
        health={"skip_steps": [18, [5, 7], 1, 6, 400]},
    )
    played, skipped = play(agent, spec), [1, 5, 6, 7, 18]
    weights = model_of(read_checkpoint(agent.store, played.checkpoint)[1])
    for name, wanted in spiking.plain_loop(epochs_of(source), skipped).state_dict().items():
        assert torch.equal(weights[f"model.{name}"], wanted), name
    rank, outcome = played.ranks[0], played.outcome
    assert (outcome.step, outcome.epoch) == (18, 2)
    assert outcome.skipped_steps == ((1, 1), (5, 7), (18, 18))
    assert rank.series("skipped_steps") == {step: at + 1 for at, step in enumerate(skipped)}
    assert rank.series("loss").keys() == set(range(1, 19)) - set(skipped)
    assert list(rank.series("evaluated")) == [6, 12, 18]
    assert rank.shards[0].step == 5
    assert agent.log(rank).count("skips steps 5 to 7") == 1
    assert result_of(play(agent, spec, Kill(ALL, step=6))) == result_of(played)


def test_a_registered_dataset_goes_on_after_batches_that_were_not_read(tmp_path):
    data = shaped(opened(tmp_path), inputs="x", targets="label")
    every, some = (RegisteredBatches(data, 8, 0, epochs=3) for _ in range(2))
    for step in range(15):
        (wanted,) = every.at(step, ALONE)
        if step in (0, 3, 4, 5, 9):
            assert pass_over(some, step, ALONE) == (wanted.epoch, wanted.ends_epoch)
        else:
            assert some.at(step, ALONE)[0].ids_digest == wanted.ids_digest


@pytest.mark.integration("zero")
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_kills_around_skipped_steps_change_nothing(agent, strategy):
    spec = spoiled("2:unreadable 9:nan", strategy, skip_steps=[[1, 5], [8, 10]])
    calm = undisturbed(agent, spec)
    assert calm.outcome.not_finite_step is None
    played = play(agent, spec, Kill(1, step=3, exchange=2), Kill(ALL, step=9))
    assert result_of(played) == result_of(calm)


@pytest.mark.slow
def test_the_sample_digest_lacks_skipped_batches_and_nothing_else(agent):
    def digests(steps, skips):
        return result_of(
            play(agent, spoiled("", workers=2, fields={"steps": steps}, skip_steps=skips))
        )[1:3]

    assert digests(6, [[5, 6]]) == digests(4, [])
    assert digests(6, [5])[1] not in (digests(6, [])[1], digests(5, [])[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy", ["data_parallel", "zero", "fsdp", "powersgd", "parameter_server"]
)
@pytest.mark.parametrize("exchange", [1, 2, 3])
def test_a_rank_that_dies_within_a_skipped_step_costs_no_step(agent, strategy, exchange):
    spec = spoiled("", strategy, fields={"checkpointing": {"enabled": False}}, skip_steps=[[4, 9]])
    played = play(agent, spec, Kill(2, step=4, exchange=exchange))
    assert result_of(played) == result_of(undisturbed(agent, spec))
    assert played.steps_lost == [0]


@pytest.mark.slow
def test_a_planned_change_does_not_wait_for_the_end_of_a_long_range(agent):
    spec = spoiled("", fields={"steps": 40, "resources": {"min_workers": 1}}, skip_steps=[[3, 36]])
    played = play(agent, spec, Resize((0, 1), step=4))
    assert played.ranks[0].marks[2].resume_step < 36
    assert result_of(played) == result_of(undisturbed(agent, spec))


@pytest.mark.parametrize(
    ("steps", "told"),
    [
        ([[9, 3]], "ends before it begins"),
        ([0], "skip_steps"),
        ([[1, 2, 3]], "skip_steps"),
        (["3-9"], "skip_steps"),
    ],
)
def test_a_list_that_cannot_act_is_refused(steps, told):
    with pytest.raises(InvalidSpec, match=told):
        job(health={"skip_steps": steps})
