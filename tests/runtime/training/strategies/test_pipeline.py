"""A pipeline ends with the bits of ``data_parallel``, whatever its schedule, its ranks and its failures."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.spec.strategies import SCHEDULES
from tests.runtime.training.strategies.harness import (
    ALL,
    Kill,
    RankFailed,
    Resize,
    job,
    play,
    undisturbed,
)
from tests.runtime.worker.agent_stub import AgentStub

pytestmark = pytest.mark.slow

ADAPTERS = "tests.runtime.training.strategies.mesh_adapters"
GPT: dict[str, Any] = {
    "model": "transformer",
    "model_options": {"layers": 3, "heads": 2, "width": 8, "context": 8, "dropout": 0.1},
    "dataset": "text",
    "dataset_options": {"max_bytes": 4096},
    "hyperparameters": {"batch_size": 17, "accumulate": 2, "clip_norm": 0.5},
    "steps": 5,
}


@pytest.mark.integration("1f1b")
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_tied_weights_and_dropout_under_each_schedule(agent: AgentStub, schedule: str) -> None:
    spec = job("pipeline", 3, distributed={"schedule": schedule}, **GPT)
    played = play(agent, spec, Kill(1, step=2, replace=False))
    whole = undisturbed(agent, job(workers=3, **GPT))
    assert played.steps_lost == [0]
    assert played.outcome == whole.outcome


def test_ranks_and_a_node_are_lost_and_the_ranks_become_one_and_four(agent: AgentStub) -> None:
    events = Kill(0, step=1), Kill("b", step=3, replace=False), Kill(1, step=4, replace=False)
    played = play(agent, job("pipeline"), *events, Resize(("c", 0, "c", "d"), step=6), nodes="aabb")
    assert played.steps_lost == [0] * 4
    assert played.digest == undisturbed(agent, job()).digest


def test_a_kill_at_any_message_costs_no_step(agent: AgentStub) -> None:
    kills = [Kill(n % 2, step=1 + 3 * n, exchange=1 + 2 * n) for n in range(12)]
    played = play(agent, job("pipeline", 2, steps=40), *kills)
    assert played.steps_lost == [0] * len(kills)
    assert played.digest == undisturbed(agent, job(workers=2, steps=40)).digest


def test_after_the_loss_of_all_it_goes_on_from_the_checkpoint(agent: AgentStub) -> None:
    played = play(agent, job("pipeline"), Kill(ALL, step=7))
    assert played.steps_lost == [2]
    assert played.digest == undisturbed(agent, job()).digest


def test_running_statistics_and_a_last_batch_that_leaves_shards_empty(agent: AgentStub) -> None:
    fields: dict[str, Any] = {
        "model": "cnn",
        "model_options": {"channels": 2, "dropout": 0.1},
        "dataset_options": {"samples": 66, "features": 16, "classes": 4},
        "hyperparameters": {"accumulate": 2},
        "steps": 7,
    }
    played = play(agent, job("pipeline", 3, **fields), Kill(2, step=2, exchange=16, replace=False))
    assert played.outcome == undisturbed(agent, job(workers=3, **fields)).outcome


def test_a_rank_has_its_own_stage_and_a_copy_of_one_other(agent: AgentStub) -> None:
    spec = job(
        "pipeline",
        entrypoint=f"{ADAPTERS}:Counting",
        hyperparameters={"optimizer": "adam"},
        steps=3,
    )
    metrics = play(agent, spec, Kill(2, step=1)).outcome.metrics
    assert (metrics["filled"], metrics["held"]) == (2, 4)


def test_what_layers_change_beside_their_outputs(agent: AgentStub) -> None:
    fields: dict[str, Any] = {"entrypoint": f"{ADAPTERS}:Recalibrating", "steps": 4}
    played = play(agent, job("pipeline", 2, **fields))
    assert played.digest == undisturbed(agent, job(workers=2, **fields)).digest
    assert "Could not check" not in agent.log(played.ranks[0])


@pytest.mark.parametrize(
    "fields", [{"precision": "bf16"}, {"precision": "fp16"}, {"compression": "bf16"}], ids=str
)
def test_half_precision(agent: AgentStub, fields: dict[str, Any]) -> None:
    fields = {"entrypoint": f"{ADAPTERS}:Plain", "steps": 4, **fields}
    played = play(agent, job("pipeline", 2, **fields))
    assert played.digest == undisturbed(agent, job(workers=2, **fields)).digest


def test_an_own_train_step_and_evaluate_do_what_they_do_without_stages(agent: AgentStub) -> None:
    fields: dict[str, Any] = {"entrypoint": f"{ADAPTERS}:OwnLoop", "steps": 7}
    spec = job("pipeline", 2, distributed={"schedule": "zero_bubble"}, **fields)
    played = play(agent, spec, Kill(1, step=3))
    assert played.outcome == undisturbed(agent, job(workers=2, **fields)).outcome
    assert played.outcome.metrics.keys() >= {"highest", "norm", "mean", "calls", "total"}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("does", "error"),
    [
        ("exchange", "cannot use dist.all_gather before dist.backward"),
        ("two_calls", "calls the model several times"),
        ("two_backwards", "calls dist.backward several times"),
        ("skip", "only take its step in train_step, after dist.backward"),
        ("penalty", "0.weight.* is used outside of its layer"),
        ("auxiliary", "a layer has left in .*0.kept"),
        ("reverse", "do not compute what the model does"),
        ("clamp", "3.weight.* was changed before dist.backward"),
        ("subgroup", "only collectives of all ranks"),
        ("evaluate_a_part", "1.weight.* is used outside of its layer"),
    ],
)
def test_what_would_be_wrong_is_refused_even_on_one_rank(
    agent: AgentStub, does: str, error: str
) -> None:
    spec = job("pipeline", 2, entrypoint=f"{ADAPTERS}:Refused", model_options={"does": does})
    with pytest.raises(RankFailed, match=error):
        play(agent, spec, nodes="a")


def test_a_tied_gradient_that_travels_once_differs_by_rounding_only(agent: AgentStub) -> None:
    played = play(agent, job("pipeline", 3, distributed={"reduction": "fast"}, **GPT), nodes="ab")
    whole = undisturbed(agent, job(workers=3, **GPT))
    assert played.digest != whole.digest
    assert played.outcome.metrics == pytest.approx(whole.outcome.metrics, rel=1e-5)


def test_pipeline_and_data_parallel_read_each_others_checkpoints(agent: AgentStub) -> None:
    first = play(agent, job(steps=4), nodes="a")
    second = play(agent, job("pipeline", steps=8), nodes="ab", checkpoint=first.checkpoint)
    third = play(agent, job(), nodes="a", checkpoint=second.checkpoint)
    assert second.checkpoint is not None
    assert second.checkpoint.step == 8
    assert third.digest == undisturbed(agent, job()).digest
