"""Real workers hold their model against the memory of their host, and of a small stand-in GPU."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model.layout.footprint import ModelSize
from distroml.spec import JobSpec
from tests.runtime.training.strategies.harness import RankFailed, job, play
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.startup import sized_adapters

pytestmark = pytest.mark.slow

MIB = 2**20
SIZE = ModelSize(weight_bytes=32 * MIB, trained_bytes=32 * MIB, layer_bytes=MIB, optimizer_slots=2)


def stack(strategy: str, workers: int, adapter: str = "Stack", **fields: Any) -> JobSpec:
    usual = {
        "entrypoint": f"{sized_adapters.__name__}:{adapter}",
        "model_options": {"width": 512, "layers": 32},
        "resources": {"gpus_per_worker": 1},
        "hyperparameters": {"batch_size": 8, "optimizer": "adamw"},
        "checkpointing": {"enabled": False},
        "steps": 4,
    }
    return job(strategy, workers, **usual | fields)


def limit_gpus(agent: AgentStub, monkeypatch: pytest.MonkeyPatch, size_bytes: int) -> None:
    monkeypatch.setitem(agent.env, "STANDIN_MEMORY_BYTES", str(size_bytes))


@pytest.mark.integration
def test_weights_beyond_the_host_are_refused_before_they_get_memory(agent: AgentStub) -> None:
    spec = stack("fsdp", 2, resources={}, model_options={"width": 2**19, "layers": 64})
    with pytest.raises(RankFailed, match=r"InvalidSpec.*2 workers on one node.*64\.0 TiB weights"):
        play(agent, spec, nodes="aa")


@pytest.mark.integration
def test_weights_beyond_the_gpu_are_refused(
    gpu_agent: AgentStub, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_gpus(gpu_agent, monkeypatch, 30 * MIB)
    with pytest.raises(RankFailed, match=r"InvalidSpec.*GPU has 30\.0 MiB\. This would fit: resou"):
        play(gpu_agent, stack("data_parallel", 1))


def test_a_job_that_runs_out_of_memory_gets_advice_with_which_it_completes(
    gpu_agent: AgentStub, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_gpus(gpu_agent, monkeypatch, 95 * MIB)
    told = r"error=.OutOfMemoryError.*128\.0 MiB.*fit: distributed: \{strategy: fsdp, copies: 1\}"
    with pytest.raises(RankFailed, match=told):
        play(gpu_agent, stack("data_parallel", 2))
    assert play(gpu_agent, stack("fsdp", 2, distributed={"copies": 1})).digest


def test_an_estimate_that_is_too_high_only_warns_even_a_strict_job(
    gpu_agent: AgentStub, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_gpus(gpu_agent, monkeypatch, 110 * MIB)
    (rank,) = play(gpu_agent, stack("data_parallel", 1, "MostlyUnused", strict=True)).ranks
    assert "warning: GPU memory may run out" in gpu_agent.log(rank)
