"""``fsdp`` and ``hsdp`` on real workers end with the bits of ``data_parallel``, whatever happens to their ranks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from tests.runtime.training.strategies import fsdp_adapters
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

GPT: dict[str, Any] = {
    "model": "transformer",
    "dataset": "text",
    "dataset_options": {"max_bytes": 4096},
    "steps": 8,
    "model_options": {"layers": 2, "width": 96, "heads": 2, "context": 8, "dropout": 0.1},
    "hyperparameters": {"batch_size": 8, "clip_norm": 0.5},
}


def own(name: str, **fields: Any) -> dict[str, Any]:
    return {"entrypoint": f"{fsdp_adapters.__name__}:{name}", **fields}


@pytest.mark.integration
def test_a_kill_in_any_exchange_of_a_step_costs_no_step_and_no_bit(agent: AgentStub) -> None:
    fields = own("Apart", workers=2, steps=15)
    kills = [Kill(at % 2, step=at, exchange=at) for at in range(1, 14)]
    played = play(agent, job("fsdp", **fields), *kills)
    assert played.digest == undisturbed(agent, job(**fields)).digest
    assert not any(played.steps_lost)


@pytest.mark.parametrize("strategy", ["fsdp", "hsdp"])
def test_ranks_and_nodes_are_lost_and_come_back(agent: AgentStub, strategy: str) -> None:
    fields = own("OnMeta", steps=20)
    events: list[Kill | Resize] = [
        Kill(ALL, step=6),
        Kill("b", step=7),
        Kill(0, step=9, replace=False),
        Kill("b", step=11, replace=False),
        Resize((0, "a", "c", "c"), step=13),
    ]
    played = play(agent, job(strategy, **fields), *events, nodes="aabb")
    assert played.digest == undisturbed(agent, job(**fields)).digest
    assert played.steps_lost == [1, 0, 0, 0, 0]


@pytest.mark.integration
@pytest.mark.parametrize("strategy", ["fsdp", "pipeline"])
def test_a_new_worker_finds_its_strategy_imported(agent: AgentStub, strategy: str) -> None:
    spec = job(strategy, 2, **own("CountsImports", steps=1))
    assert play(agent, spec).outcome.metrics["imported"] == 0


def test_a_kill_while_a_thread_exchanges_costs_no_step_and_no_bit(agent: AgentStub) -> None:
    """The thread takes over from the second step of each generation."""
    fields = own("TangledApart", workers=3, steps=13)
    kills = [Kill(n % 3, step=2 + 3 * n, exchange=at) for n, at in enumerate((2, 9, 24, 35))]
    played = play(agent, job("fsdp", **fields), *kills)
    assert played.digest == undisturbed(agent, job(**fields)).digest
    assert not any(played.steps_lost)


def test_param_dtype_keeps_its_bits_after_a_failure(agent: AgentStub) -> None:
    spec = job("fsdp", 2, precision="bf16", param_dtype="bf16", **GPT)
    assert play(agent, spec, Kill(1, step=4, replace=False)).digest == play(agent, spec).digest


def test_sums_pass_through_three_replicas_in_order(agent: AgentStub) -> None:
    spec = job("hsdp", 6, distributed={"mesh": {"replica": 3, "shard": 2}})
    assert play(agent, spec, nodes="aabbc").digest == play(agent, job(workers=6), nodes="a").digest


def test_compressed_sums_between_replicas_survive_a_lost_node(agent: AgentStub) -> None:
    spec = job("hsdp", compression="bf16")
    played = play(agent, spec, Kill("b", step=7, replace=False), nodes="aabb")
    assert played.digest == play(agent, spec, nodes="aab").digest
    exact = undisturbed(agent, job())
    assert played.digest != exact.digest
    assert played.outcome.metrics["loss"] == pytest.approx(exact.outcome.metrics["loss"], rel=1e-3)


@pytest.mark.integration("gpt")
@pytest.mark.parametrize(
    "fields",
    [
        pytest.param(GPT, id="gpt"),
        pytest.param(own("Tangled"), id="tangled"),
        pytest.param(own("TangledApart"), id="tangled-apart"),
        pytest.param({"precision": "bf16", "hyperparameters": {"accumulate": 3}}, id="bf16"),
        pytest.param({"precision": "fp16"}, id="fp16"),
        pytest.param({"compression": {"enabled": True, "method": "bf16"}}, id="compressed"),
    ],
)
def test_fsdp_trains_and_evaluates_like_data_parallel(
    agent: AgentStub, fields: dict[str, Any]
) -> None:
    played = play(agent, job("fsdp", 3, **fields), Kill(1, step=5, replace=False))
    plain = play(agent, job(workers=3, **fields), nodes="a")
    assert played.digest == plain.digest
    for name in ("eval_loss", "sample", "weights"):
        assert played.outcome.metrics.get(name) == plain.outcome.metrics.get(name)


@pytest.mark.parametrize(
    ("name", "precision"),
    [
        ("Leaks", "fp32"),
        ("Adversarial", "fp32"),
        ("AdversarialThroughLeaks", "fp32"),
        ("AdversarialThroughLeaks", "bf16"),
        ("TorchLayers", "fp32"),
    ],
)
def test_a_unit_is_there_for_all_that_it_has_computed(
    agent: AgentStub, name: str, precision: str
) -> None:
    fields = own(name, workers=2, steps=3, precision=precision)
    assert play(agent, job("fsdp", **fields)).digest == play(agent, job(**fields), nodes="a").digest


def test_a_model_on_the_meta_device_begins_with_a_file(agent: AgentStub, tmp_path: Path) -> None:
    model, file = fsdp_adapters.OnMeta().build_model(job()), tmp_path / "weights.pt"
    torch.save({name: torch.rand(one.shape) / 99 for name, one in model.named_parameters()}, file)
    fields = own("OnMeta", workers=2, steps=2, init_from={"file": str(file)})
    assert play(agent, job("fsdp", **fields)).digest == play(agent, job(**fields)).digest


def test_no_rank_ever_has_as_much_as_the_model(agent: AgentStub) -> None:
    spec = job(
        "fsdp",
        **own("Deep", steps=2),
        distributed={"copies": 1},
        hyperparameters={"optimizer": "sgd", "momentum": 0.0},
        checkpointing={"enabled": False},
    )
    # A quarter of the weights, a quarter of their gradients, and a few layers.
    assert 0.5 < play(agent, spec).outcome.metrics["most"] < 0.75


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "told"),
    [
        ("Clamps", "'0.weight' was changed by something other than an optimizer"),
        ("PenalizesGradients", "create_graph=True"),
        ("CopiesTheModel", "cannot be copied"),
    ],
)
def test_what_would_go_wrong_is_refused(agent: AgentStub, name: str, told: str) -> None:
    with pytest.raises(RankFailed, match=told):
        play(agent, job("fsdp", 2, **own(name, steps=2)))


def test_a_step_may_call_the_model_after_its_update(agent: AgentStub) -> None:
    fields = own("ComputesAfterBackward", workers=2, steps=3)
    assert play(agent, job("fsdp", **fields)).outcome == undisturbed(agent, job(**fields)).outcome
