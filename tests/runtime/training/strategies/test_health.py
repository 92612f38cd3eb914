"""The health checks under each strategy: whatever they find, the run ends with the bits of a calm one."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model.jobs.health import Remedy
from distroml.model.jobs.incidents import FailureKind
from distroml.spec import JobSpec
from distroml.spec.strategies import DECOUPLED
from tests.runtime.training.strategies.faults import (
    STRATEGIES,
    Fault,
    anomalies,
    disturbed,
    found,
    job_under,
)
from tests.runtime.training.strategies.harness import Kill, job, play, undisturbed
from tests.runtime.worker import trained_kinds
from tests.runtime.worker.agent_stub import AgentStub
from tests.standin.counting import counted

pytestmark = pytest.mark.slow

UNCHECKED = {"audit_every_n_steps": 0, "repeat_not_finite": False, "slow_ranks": "off"}
AUDITED = {"audit_every_n_steps": 1}
ON_GPUS = {"resources": {"gpus_per_worker": 1}}
OTHERS = [name for name in STRATEGIES if name not in ("data_parallel", "zero", "fsdp")]


def calm(agent: AgentStub, name: str, **fields: Any) -> str:
    return undisturbed(agent, job_under(name, health=UNCHECKED, **fields)).digest


@pytest.mark.integration("local_sgd")
@pytest.mark.parametrize("name", OTHERS)
def test_a_nan_is_computed_again_and_marks_its_rank(agent: AgentStub, name: str) -> None:
    faults = Fault("nan", 1, [2]), Fault("nan", 2, [5], is_backward=True)
    played = disturbed(agent, job_under(name), *faults).played
    assert found(played) == [(FailureKind.NOT_FINITE, 2, [1]), (FailureKind.NOT_FINITE, 5, [2])]
    assert played.digest == calm(agent, name)


def test_a_nan_is_found_in_the_compressed_whole_gradients_of_zero(agent: AgentStub) -> None:
    spec = job_under("zero", distributed={"zero_stage": 1}, compression={"method": "bf16"})
    played = disturbed(agent, spec, Fault("nan", 2, [5], is_backward=True)).played
    assert found(played) == [(FailureKind.NOT_FINITE, 5, [2])]


@pytest.mark.parametrize("name", OTHERS)
def test_with_all_steps_audited_a_flip_reaches_no_update(agent: AgentStub, name: str) -> None:
    faults = Fault("flip", 1, [2]), Fault("flip", 2, [5], is_backward=True)
    played = disturbed(agent, job_under(name, health=AUDITED), *faults).played
    kind = FailureKind.MISCALCULATION
    assert found(played) == [(kind, 2, [1]), (kind, 5, [2])]
    assert played.digest == calm(agent, name)


@pytest.mark.parametrize("name", OTHERS)
def test_a_batch_is_left_out_also_with_a_kill(agent: AgentStub, name: str) -> None:
    spec = job_under(name, health={"skip_steps": [2, 4]})
    played = play(agent, spec, Kill(1, step=2, exchange=2))
    assert sorted(played.ranks[0].series("skipped_steps")) == [2, 4]
    assert played.digest == undisturbed(agent, spec).digest != calm(agent, name)


@pytest.mark.parametrize("name", OTHERS)
def test_kills_within_trials_change_no_bit(agent: AgentStub, name: str) -> None:
    kills = Kill(0, step=1, exchange=2), Kill(2, step=3, exchange=5, replace=False)
    played = play(agent, job_under(name, health=AUDITED), *kills)
    assert not found(played)
    assert played.digest == calm(agent, name)


@pytest.mark.parametrize("name", ["hybrid", "powersgd", "local_sgd", "parameter_server"])
def test_a_slow_host_is_told_from_heavy_data(agent: AgentStub, name: str) -> None:
    fields: dict[str, Any] = {"steps": 16, "checkpointing": {"enabled": False}}
    sleeping = Fault("sleep", 1, range(1, 17), is_lasting=True)
    played = disturbed(agent, job_under(name, **fields), sleeping, sleep_s=0.3).played
    assert [one.kind for one in anomalies(played)] == [FailureKind.SLOW_HOST], anomalies(played)
    (slow,) = anomalies(played)
    assert ([one.rank for one in slow.suspects], slow.remedy) == ([1], Remedy.MOVE)
    assert played.digest == calm(agent, name, **fields)


@pytest.mark.parametrize("name", ["topk", "hybrid", "diloco"])
def test_an_overflow_of_half_precision_blames_nobody(agent: AgentStub, name: str) -> None:
    fields: dict[str, Any] = {"precision": "fp16", "hyperparameters": {"lr": 30.0}}
    played = play(agent, job_under(name, **fields))
    assert not found(played)
    assert played.digest == calm(agent, name, **fields)


@pytest.mark.parametrize(
    "kind", ["Rivals", "GroupAdded", "Critic", "InParts", "Averaged", "Scheduled"]
)
def test_local_steps_of_the_users_own_are_repeated_without_a_trace(
    agent: AgentStub, kind: str
) -> None:
    def spec(health: dict[str, Any]) -> JobSpec:
        fields = {"distributed": {"sync_every_n_steps": 3}, **getattr(trained_kinds, kind).asks}
        entrypoint = f"{trained_kinds.__name__}:{kind}"
        return job("local_sgd", 3, entrypoint=entrypoint, steps=9, health=health, **fields)

    played = disturbed(agent, spec({}), Fault("nan", 0, [7]), nodes="ab").played
    assert found(played) == [(FailureKind.NOT_FINITE, 7, [0])]
    audited = play(agent, spec(AUDITED), nodes="ab")
    assert not found(audited)
    assert audited.digest == played.digest == play(agent, spec(UNCHECKED), nodes="ab").digest


@pytest.mark.parametrize("name", ["fsdp", "topk", "pipeline", "tensor", *DECOUPLED[1:]])
def test_on_gpus_errors_are_found_without_a_further_wait(gpu_agent: AgentStub, name: str) -> None:
    fields: dict[str, Any] = {"steps": 5, "checkpointing": {"enabled": False}, **ON_GPUS}
    unchecked = counted(gpu_agent, job_under(name, health=UNCHECKED, **fields))
    checked = counted(gpu_agent, job_under(name, **fields))
    assert checked.most_waits <= unchecked.most_waits, checked.callers
    fault = Fault("nan", 1, [2], is_backward=name not in DECOUPLED)
    played = disturbed(gpu_agent, job_under(name, **fields), fault).played
    assert found(played) == [(FailureKind.NOT_FINITE, 2, [1])]
    assert played.digest == checked.digest == unchecked.digest
