"""Exchanges overlap computation, as the order of events shows, and leave the bits as they are."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.spec import JobSpec
from tests.runtime.training.strategies.harness import Kill, Played, job, play, undisturbed
from tests.runtime.training.strategies.mesh import overlap_adapters
from tests.runtime.training.strategies.mesh.overlap_adapters import PROOF
from tests.runtime.worker.agent_stub import AgentStub

pytestmark = pytest.mark.slow

HYBRID = {"strategy": "hybrid", "workers": 4, "distributed": {"mesh": {"shard": 2, "pipeline": 2}}}
ROUNDS = {"distributed": {"sync_every_n_steps": 2, "copy_every_n_syncs": 1}, "steps": 8}
GPUS = {"resources": {"gpus_per_worker": 1}}


def job_of(adapter: str, **fields: Any) -> JobSpec:
    usual = {"strategy": "pipeline", "workers": 2, "steps": 4, "checkpointing": {"enabled": False}}
    return job(entrypoint=f"{overlap_adapters.__name__}:{adapter}", **usual | fields)


def logs(agent: AgentStub, played: Played) -> str:
    return "".join(map(agent.log, played.ranks))


@pytest.mark.integration("sums")
@pytest.mark.parametrize(
    ("adapter", "fields"),
    [
        pytest.param("Summing", {}, id="sums"),
        pytest.param("Summing", {"strategy": "tensor"}, id="tensor"),
        pytest.param("Summing", HYBRID, id="hybrid"),
        pytest.param("Receiving", {}, id="activations"),
        pytest.param("Copying", {"strategy": "local_sgd", **ROUNDS}, id="copies"),
        pytest.param(
            "Pushing",
            {"strategy": "parameter_server", "distributed": {"max_staleness": 1}},
            id="pushes",
        ),
    ],
)
def test_communication_overlaps_on_cpus_and_changes_no_bit(
    agent: AgentStub, adapter: str, fields: dict[str, Any]
) -> None:
    played = play(agent, job_of(adapter, **fields))
    assert PROOF in logs(agent, played)
    assert played.digest == undisturbed(agent, job_of("Plain", **fields)).digest


@pytest.mark.parametrize(("fields", "nodes"), [({}, "ab"), (HYBRID, "aabb")])
def test_communication_overlaps_on_gpus_and_changes_no_bit(
    agent: AgentStub, gpu_agent: AgentStub, fields: dict[str, Any], nodes: str
) -> None:
    played = play(gpu_agent, job_of("Summing", **fields, **GPUS), nodes=nodes)
    assert PROOF in logs(gpu_agent, played)
    assert played.digest == undisturbed(agent, job_of("Plain", **fields)).digest


@pytest.mark.parametrize(
    "fields",
    [
        {"model_options": {"habit": "reentrant"}},
        {"model_options": {"habit": "changing"}, "steps": 12},
        {"model_options": {"habit": "tied"}, "distributed": {"schedule": "zero_bubble"}},
        {"compression": "bf16", "hyperparameters": {"accumulate": 2, "clip_norm": 0.01}},
    ],
    ids=["two gradients", "other parameters", "tied and in halves", "rounded and clipped"],
)
def test_early_sums_have_the_bits_of_late_ones(agent: AgentStub, fields: dict[str, Any]) -> None:
    played = play(agent, job_of("Apart", **fields))
    assert "summed early" in logs(agent, played)
    assert played.digest == play(agent, job_of("Plain", **fields)).digest


@pytest.mark.parametrize(("exchange", "replace"), [(8, True), (40, True), (42, False)])
def test_a_kill_in_the_background_costs_no_bit(
    agent: AgentStub, exchange: int, replace: bool
) -> None:
    kill = Kill(1, step=2, exchange=exchange, replace=replace)
    assert play(agent, job_of("Apart"), kill).digest == undisturbed(agent, job_of("Plain")).digest


@pytest.mark.parametrize(("step", "exchange"), [(2, 2), (5, 0)])
def test_a_kill_while_copies_travel_costs_no_bit(
    agent: AgentStub, step: int, exchange: int
) -> None:
    fields = {"strategy": "diloco", **ROUNDS}
    played = play(agent, job_of("Copying", **fields), Kill(1, step, exchange))
    assert played.digest == undisturbed(agent, job_of("Plain", **fields)).digest
    assert played.steps_lost[0] <= 3


def test_a_run_that_stops_early_waits_for_its_copies(agent: AgentStub) -> None:
    stopping = {
        "evaluate_every_n_steps": 2,
        "early_stopping": {"metric": "eval_loss", "patience": 1},
    }
    played = play(agent, job_of("StoppingEarly", strategy="local_sgd", **ROUNDS, **stopping))
    assert played.outcome.step == 4
