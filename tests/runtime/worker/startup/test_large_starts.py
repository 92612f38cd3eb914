"""What shortens the start and the recovery of a large model leaves its result as it is."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from distroml.model.reports import WorkerPhase
from distroml.spec import JobSpec
from tests.runtime.training.strategies.harness import Kill, job, play, undisturbed
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.startup import large_starts


def spec(strategy: str, adapter: str, workers: int = 3, steps: int = 4, **fields: Any) -> JobSpec:
    return job(
        strategy,
        workers,
        steps=steps,
        entrypoint=f"{large_starts.__name__}:{adapter}",
        model="mlp",
        dataset_options={"samples": 256, "features": 8, "classes": 4},
        hyperparameters={"optimizer": "adamw"},
        **fields,
    )


@pytest.fixture
def start(tmp_path: Path) -> dict[str, str]:
    torch.save(large_starts.layers().state_dict(), tmp_path / "weights.pt")
    return {"file": str(tmp_path / "weights.pt")}


@pytest.mark.integration("ab")
@pytest.mark.parametrize("nodes", ["a", "ab", "abc"])
def test_each_layer_is_drawn_by_one_rank(agent: AgentStub, nodes: str) -> None:
    played = play(agent, spec("fsdp", "Large"), nodes=nodes, has_tripwire=False)
    assert played.digest == undisturbed(agent, spec("fsdp", "Small")).digest
    drawn = [agent.log(rank).count("a layer is drawn") for rank in played.ranks]
    assert sum(drawn) == 5
    assert max(drawn) - min(drawn) <= 1


@pytest.mark.integration
def test_a_spare_needs_no_new_memory_for_the_state(agent: AgentStub, start: dict[str, str]) -> None:
    endless = spec("data_parallel", "Large", 2, 10**8, init_from=start)
    run = agent.new_run()
    spare = agent.spawn(agent.plan(endless, run))
    agent.pump(lambda: WorkerPhase.SPARE in dict(spare.phases), "the spare to be ready")
    victim, survivor = agent.start(endless, run)
    agent.wait_step(survivor, 2)
    agent.kill(victim)
    agent.pump(lambda: bool(survivor.parked), "the survivor to park")
    ranks = agent.form(endless, run, [spare, survivor], 2)
    agent.wait_step(spare, survivor.parked[0].step + 2)
    agent.stop(survivor)
    agent.wait_exit(ranks)
    assert "new memory for []" in agent.log(spare)
    calm = play(agent, spec("data_parallel", "Small", 2, spare.outcome.step, init_from=start))
    assert {rank.outcome.state_digest for rank in ranks} == {calm.digest}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["data_parallel", "zero", "fsdp"])
def test_a_large_model_on_gpus_keeps_its_result(
    gpu_agent: AgentStub, start: dict[str, str], strategy: str
) -> None:
    fields = {} if strategy == "fsdp" else {"init_from": start}
    large = spec(strategy, "Large", resources={"gpus_per_worker": 1}, **fields)
    calm = play(gpu_agent, spec(strategy, "Small", **fields))
    assert play(gpu_agent, large, Kill(0, step=2)).digest == calm.digest


@pytest.mark.slow
def test_ranks_wait_for_one_that_initializes_or_reads_beyond_their_timeout(
    agent: AgentStub,
) -> None:
    first = play(agent, spec("fsdp", "Late", steps=2))
    assert first.checkpoint is not None
    resumed = play(agent, spec("fsdp", "Late"), checkpoint=first.checkpoint)
    assert resumed.digest == undisturbed(agent, spec("fsdp", "Small")).digest
    assert not any(rank.parked for rank in (*first.ranks, *resumed.ranks))
