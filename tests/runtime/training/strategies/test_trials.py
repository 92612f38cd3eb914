"""Under each strategy a trial gives the bits of the step, changes none, and shows which rank erred and which is slow."""

from __future__ import annotations

from collections import Counter
from itertools import product
from typing import Any

import pytest

from distroml.spec import JobSpec
from tests.runtime.training.step.weighting import test_strategies as weighting
from tests.runtime.training.strategies.faults import (
    IN_STEP,
    SLEEP_S,
    Disturbed,
    Fault,
    disturbed,
    job_under,
)
from tests.runtime.training.strategies.harness import job, undisturbed
from tests.runtime.training.strategies.test_pipeline import ADAPTERS, GPT
from tests.runtime.worker import trained_kinds
from tests.runtime.worker.agent_stub import AgentStub

pytestmark = pytest.mark.slow

ON_GPUS = {"resources": {"gpus_per_worker": 1}}
ALL_AXES = {"mesh": {"replica": 2, "pipeline": 2, "tensor": 2}, "schedule": "zero_bubble"}


def tried(agent: AgentStub, spec: JobSpec, *faults: Fault, nodes: str = "") -> Disturbed:
    run = disturbed(agent, spec, *faults, only_trials=True, nodes=nodes)
    assert run.played.digest == undisturbed(agent, spec).digest
    return run


def culprits(run: Disturbed) -> list[tuple[int, int]]:
    return [(one["step"], one["culprit"]) for one in run.trials if one["culprit"] is not None]


@pytest.mark.integration("hybrid")
@pytest.mark.parametrize("name", IN_STEP)
def test_the_rank_that_erred_is_named_and_no_bit_changes(agent: AgentStub, name: str) -> None:
    faults = Fault("flip", 0, [2]), Fault("nan", 1, [3]), Fault("flip", 2, [5], is_backward=True)
    run = tried(agent, job_under(name), *faults)
    assert culprits(run) == [(2, 0), (3, 1), (5, 2)]
    assert all(one["norm"] > 0 for one in run.trials)
    has_others = name not in ("pipeline", "tensor")
    for one in run.trials:
        pairs = zip(one["tried"], one["home"], strict=True)
        assert {there != home for (there, _), (home, _) in pairs} == {has_others}


@pytest.mark.parametrize("nodes", ["abcdefgh", "abc"])
def test_with_all_axes_dropout_and_tied_weights(agent: AgentStub, nodes: str) -> None:
    small = GPT | {"model_options": GPT["model_options"] | {"layers": 1}, "steps": 3}
    spec, last = job("hybrid", 8, distributed=ALL_AXES, **small), len(nodes) - 1
    faults = Fault("flip", last, [2]), Fault("flip", last - 1, [3], is_backward=True)
    assert culprits(tried(agent, spec, *faults, nodes=nodes)) == [(2, last), (3, last - 1)]


@pytest.mark.parametrize("name", ["data_parallel", "zero", "fsdp", "hybrid"])
def test_shards_are_weighted_alike_in_the_first_step(agent: AgentStub, name: str) -> None:
    fields: dict[str, Any] = {"entrypoint": f"{weighting.__name__}:Counting", "steps": 2}
    spec = job_under(name, hyperparameters={"batch_size": 12}, **fields)
    assert not culprits(tried(agent, spec))


def test_a_loop_of_the_users_own_on_a_mesh(agent: AgentStub) -> None:
    assert not culprits(tried(agent, job_under("hybrid", entrypoint=f"{ADAPTERS}:OwnLoop")))


@pytest.mark.parametrize("kind", trained_kinds.KINDS, ids=lambda kind: kind.__name__)
def test_steps_as_people_write_them(agent: AgentStub, kind: Any) -> None:
    entrypoint = f"{trained_kinds.__name__}:{kind.__name__}"
    assert not culprits(tried(agent, job(workers=2, entrypoint=entrypoint, steps=7, **kind.asks)))


@pytest.mark.parametrize("name", ["data_parallel", "zero", "fsdp", "pipeline", "tensor"])
def test_trial_names_the_faulty_rank_on_gpus(gpu_agent: AgentStub, name: str) -> None:
    run = tried(gpu_agent, job_under(name, steps=3, **ON_GPUS), Fault("flip", 1, [2]))
    assert culprits(run) == [(2, 1)]


@pytest.mark.parametrize(
    ("name", "on_gpus"),
    # The stand-in waits for an exchange between slices within the next operator, and so charges it to that.
    [*product(["zero", "fsdp", "pipeline"], [False, True]), ("tensor", False)],
)
def test_a_rank_is_not_charged_for_waiting(
    request: pytest.FixtureRequest, name: str, on_gpus: bool
) -> None:
    """The others wait for all of the sleeper's time. Their least of several steps shows that it is not theirs."""
    agent = request.getfixturevalue("gpu_agent" if on_gpus else "agent")
    steps = range(1, 7)
    sleeps = (Fault("sleep", 1, steps, back, is_lasting=True) for back in (False, True))
    run = tried(agent, job_under(name, **ON_GPUS if on_gpus else {}), *sleeps)
    seconds = Counter[tuple[int, int]]()
    for one in run.trials:
        for rank, own_s in one["home"]:
            seconds[rank, one["step"]] += own_s
    first, sleeper, last = (min(seconds[rank, step] for step in steps) for rank in range(3))
    assert sleeper >= max(SLEEP_S, 2 * first, 2 * last)
