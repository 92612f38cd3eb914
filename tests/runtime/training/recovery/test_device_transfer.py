"""States go from GPU to GPU in parts: whole, without a copy on the host, and harmless when cut off."""

from __future__ import annotations

import re
from typing import Any

import pytest

from distroml.spec import JobSpec
from tests.runtime.training.recovery.streaming import PART_BYTES
from tests.runtime.training.strategies.harness import Kill, Played, job, play, undisturbed
from tests.runtime.worker.agent_stub import AgentStub, StubWorker

pytestmark = pytest.mark.slow

LAYER_BYTES = 64 * 64 * 4


def spec(strategy: str, **fields: Any) -> JobSpec:
    sizes = {"model_options": {"hidden": 64, "layers": 4}, "dataset_options": {"features": 8}}
    return job(strategy, 3, steps=6, model="mlp", **sizes, **fields)


def played(agent: AgentStub, strategy: str, adapter: str, kill: Kill, gpus: int = 1) -> Played:
    entrypoint = f"tests.runtime.training.recovery.streaming:{adapter}"
    result = play(
        agent, spec(strategy, entrypoint=entrypoint, resources={"gpus_per_worker": gpus}), kill
    )
    assert result.digest == undisturbed(agent, spec(strategy)).digest
    assert result.steps_lost == [0]
    return result


def logged(agent: AgentStub, ranks: list[StubWorker], what: str) -> list[int]:
    logs = "".join(map(agent.log, ranks))
    return [int(one) for one in re.findall(rf"{what}: (\d+)", logs)]


@pytest.mark.parametrize(("strategy", "who"), [("data_parallel", (0, 2)), ("zero", 1), ("fsdp", 1)])
def test_newcomers_get_their_state_in_parts_and_not_through_the_host(
    gpu_agent: AgentStub, strategy: str, who: Any
) -> None:
    result = played(gpu_agent, strategy, "InParts", Kill(who, step=3))
    newcomers = [one for one in result.ranks if one.plan.join.generation == 2]
    assert max(logged(gpu_agent, newcomers, "message")) <= PART_BYTES
    assert max(logged(gpu_agent, newcomers, "on the host")) < LAYER_BYTES / 4
    assert all(one.signs_of_life > LAYER_BYTES for one in result.ranks)


@pytest.mark.parametrize("strategy", ["data_parallel", "fsdp"])
def test_bytes_count_as_signs_of_life_on_the_cpu_too(gpu_agent: AgentStub, strategy: str) -> None:
    result = played(gpu_agent, strategy, "InParts", Kill(1, step=3), gpus=0)
    assert result.ranks[1].signs_of_life > LAYER_BYTES


@pytest.mark.parametrize(("strategy", "replace"), [("data_parallel", True), ("fsdp", False)])
def test_a_transfer_that_is_cut_off_spoils_no_state(
    gpu_agent: AgentStub, strategy: str, replace: bool
) -> None:
    result = played(gpu_agent, strategy, "CutOff", Kill(1, step=3, replace=replace, bereft=True))
    assert result.ranks[0].generation == 3


def test_a_survivor_without_room_on_its_gpu_receives_into_host_memory(gpu_agent: AgentStub) -> None:
    result = played(gpu_agent, "zero", "Crowded", Kill(1, step=3, replace=False))
    assert max(logged(gpu_agent, result.ranks, "on the host")) > LAYER_BYTES


@pytest.mark.parametrize(
    ("adapter", "gpus"),
    [("Striped", 0), ("Striped", 1), ("StripedAndCrowded", 1), ("StripedAndCutOff", 1)],
)
def test_all_survivors_send_a_share(gpu_agent: AgentStub, adapter: str, gpus: int) -> None:
    kill = Kill(1, step=3, bereft=adapter == "StripedAndCutOff")
    result = played(gpu_agent, "data_parallel", adapter, kill, gpus)
    first, second = logged(gpu_agent, result.ranks[::2], "striped")
    assert second > LAYER_BYTES
    assert abs(first - second) <= PART_BYTES
