"""Real workers on the stand-in for GPUs and NCCL. It has the CPU's kernels, so a run on the CPU is the reference."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.spec.strategies import METHODS, STRATEGIES
from tests.runtime.training.communication.talking import ENTRYPOINT
from tests.runtime.training.strategies.harness import Kill, Played, Resize, job, play, undisturbed
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.test_in_place_recovery import MODELS, Run, same, series
from tests.runtime.worker.test_training import finished, resume_from, spec_of

pytestmark = pytest.mark.slow

GPUS = {"gpus_per_worker": 1}
KILLS = (Kill(1, step=3), Kill(0, step=7, exchange=2))
"""Between two steps, and then a survivor of that while the other's GPU waits for it."""
MESHES = {"hsdp": {"replica": 2, "shard": 2}, "hybrid": {"shard": 2, "pipeline": 2}}
LOCAL = ("local_sgd", "diloco")
"""Their digest covers a description of each worker's own tensors, which says whether they are on a device."""


def as_on_the_cpu(agent: AgentStub, *events: Kill | Resize, **fields: Any) -> Played:
    played = play(agent, job(resources=GPUS, **fields), *events)
    assert played.digest == undisturbed(agent, job(**fields)).digest
    return played


@pytest.mark.integration("data_parallel")
@pytest.mark.parametrize("strategy", [one for one in STRATEGIES if one not in LOCAL])
def test_each_strategy_keeps_its_bits_over_kills(gpu_agent: AgentStub, strategy: str) -> None:
    mesh = MESHES.get(strategy)
    as_on_the_cpu(
        gpu_agent, *KILLS, strategy=strategy, workers=4 if mesh else 2, distributed={"mesh": mesh}
    )


@pytest.mark.parametrize("strategy", LOCAL)
def test_local_steps_keep_their_bits_over_kills(gpu_agent: AgentStub, strategy: str) -> None:
    spec = job(strategy, 2, resources=GPUS)
    assert play(gpu_agent, spec, *KILLS).digest == undisturbed(gpu_agent, spec).digest


@pytest.mark.parametrize("method", METHODS)
def test_each_compression_keeps_its_bits_over_kills(gpu_agent: AgentStub, method: str) -> None:
    as_on_the_cpu(gpu_agent, *KILLS, workers=2, compression={"enabled": True, "method": method})


@pytest.mark.parametrize("model", MODELS)
def test_each_model_keeps_its_bits_and_its_losses_over_kills(
    gpu_agent: AgentStub, model: str
) -> None:
    spec = job(workers=2, resources=GPUS, **MODELS[model])
    played, expected = play(gpu_agent, spec, *KILLS), undisturbed(gpu_agent, spec)
    same(played.outcome, expected.outcome)
    assert played.steps_lost == [0, 0]
    assert series(played.ranks).items() <= series(expected.ranks).items()


@pytest.mark.parametrize("exchange", [1, 3, 4])
@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp"])
def test_a_kill_in_any_exchange_changes_no_bit(
    gpu_agent: AgentStub, strategy: str, exchange: int
) -> None:
    as_on_the_cpu(gpu_agent, Kill(1, step=3, exchange=exchange), strategy=strategy, workers=2)


def test_fewer_gpus_and_more_again_give_the_same_bits(gpu_agent: AgentStub) -> None:
    as_on_the_cpu(gpu_agent, Kill(1, step=2, replace=False), Resize((0, "b"), step=5), workers=2)


def test_all_calls_of_dist_work_and_survive_a_kill(gpu_agent: AgentStub) -> None:
    as_on_the_cpu(gpu_agent, Kill(1, step=3), workers=2, entrypoint=ENTRYPOINT)


def test_ranks_that_sum_in_nccls_order_end_with_the_same_state(gpu_agent: AgentStub) -> None:
    play(gpu_agent, job(workers=2, resources=GPUS, distributed={"reduction": "fast"}), *KILLS)


def test_a_rank_that_hangs_lets_its_partner_go(gpu_agent: AgentStub) -> None:
    spec = job(workers=2, resources=GPUS, steps=40, entrypoint="stub_adapters:PatientBuiltin")
    run = Run(gpu_agent, spec)
    run.train_to(5)
    run.hang(1)
    run.outcome()


@pytest.mark.parametrize("model", MODELS)
def test_a_resumed_run_ends_in_the_same_bits(gpu_agent: AgentStub, model: str) -> None:
    spec = spec_of(1, steps=22, distributed={"backend": "nccl"}, **MODELS[model])
    whole = finished(gpu_agent.run(spec))
    loss = whole[0].series("loss")
    assert loss[22] < loss[1]
    resume_from(gpu_agent, spec, whole, gpu_agent.commit(whole, 7))
