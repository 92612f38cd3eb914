"""Real workers on the stand-in for GPUs and NCCL."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.spec import JobSpec
from distroml.spec.strategies import METHODS, STRATEGIES
from tests.runtime.training.communication.talking import ENTRYPOINT
from tests.runtime.training.strategies.harness import Kill, job, play
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.test_in_place_recovery import MODELS, Run, same, series
from tests.runtime.worker.test_training import finished, resume_from, spec_of

pytestmark = pytest.mark.slow


def on_gpus(workers: int, **changes: Any) -> JobSpec:
    return spec_of(workers, distributed={"backend": "nccl"}, **changes)


@pytest.mark.parametrize("model", MODELS)
def test_a_resumed_run_ends_in_the_same_bits(gpu_agent: AgentStub, model: str) -> None:
    spec = on_gpus(1, steps=22, **MODELS[model])
    whole = finished(gpu_agent.run(spec))
    loss = whole[0].series("loss")
    assert loss[22] < loss[1]
    resume_from(gpu_agent, spec, whole, gpu_agent.commit(whole, 7))


def test_a_killed_worker_leaves_its_gpu_to_the_next(gpu_agent: AgentStub) -> None:
    for _ in range(2):
        (worker,) = gpu_agent.start(on_gpus(1, steps=100_000), gpu_agent.new_run())
        gpu_agent.wait_step(worker, 10)
        gpu_agent.kill(worker)
        gpu_agent.wait_exit([worker])


@pytest.mark.parametrize("reduction", ["deterministic", "fast"])
def test_ranks_on_gpus_end_with_the_same_state(gpu_agent: AgentStub, reduction: str) -> None:
    spec = spec_of(2, distributed={"backend": "nccl", "reduction": reduction})
    finished(gpu_agent.run(spec))


@pytest.mark.parametrize("model", MODELS)
def test_a_killed_rank_changes_no_bit_and_survivors_stay(gpu_agent: AgentStub, model: str) -> None:
    spec = on_gpus(2, steps=3000, checkpointing={"every_n_steps": 10_000}, **MODELS[model])
    undisturbed = Run(gpu_agent, spec)
    expected = undisturbed.outcome()
    disturbed = Run(gpu_agent, spec)
    survivor = disturbed.ranks[0]
    disturbed.train_to(50)
    disturbed.lose(1)
    same(disturbed.outcome(), expected)
    assert disturbed.ranks[0] is survivor
    assert series(disturbed.everybody) == series(undisturbed.everybody)


def test_a_rank_that_hangs_lets_its_partner_go(gpu_agent: AgentStub) -> None:
    run = Run(gpu_agent, on_gpus(2, steps=3000))
    run.train_to(50)
    run.hang(1)
    run.meet()
    run.outcome()


def test_one_gpu_gives_the_bits_of_two(gpu_agent: AgentStub) -> None:
    spec = on_gpus(2, steps=50)
    same(Run(gpu_agent, spec, world_size=1).outcome(), Run(gpu_agent, spec).outcome())


def test_all_calls_of_dist_work_and_survive_a_kill(gpu_agent: AgentStub) -> None:
    spec = job(workers=2, entrypoint=ENTRYPOINT, resources={"gpus_per_worker": 1})
    assert play(gpu_agent, spec, Kill(1, step=3)).digest == play(gpu_agent, spec).digest


MESHES = {"hsdp": {"replica": 2, "shard": 2}, "hybrid": {"shard": 2, "pipeline": 2}}


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_each_strategy_keeps_its_bits_over_a_kill(gpu_agent: AgentStub, strategy: str) -> None:
    mesh = MESHES.get(strategy)
    spec = job(strategy, 4 if mesh else 2, distributed={"backend": "nccl", "mesh": mesh})
    assert play(gpu_agent, spec, Kill(1, step=3)).digest == play(gpu_agent, spec).digest


@pytest.mark.parametrize("method", METHODS)
def test_each_compression_keeps_its_bits_over_a_kill(gpu_agent: AgentStub, method: str) -> None:
    compression = {"enabled": True, "method": method}
    spec = job(workers=2, distributed={"backend": "nccl"}, compression=compression)
    assert play(gpu_agent, spec, Kill(1, step=3)).digest == play(gpu_agent, spec).digest
