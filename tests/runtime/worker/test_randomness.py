"""Whatever user code draws is keyed by the job's seed: lost workers, resumes and other ranks change nothing."""

from __future__ import annotations

import re
from typing import Any

import pytest

from distroml.spec import JobSpec
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.test_in_place_recovery import Run
from tests.runtime.worker.test_training import ENTRYPOINT, finished, resume_from, spec_of

pytestmark = pytest.mark.integration


def data_spec(name: str, workers: int = 2, **changes: Any) -> JobSpec:
    return spec_of(workers, entrypoint=f"data_adapters:{name}", **ENTRYPOINT, **changes)


@pytest.fixture(autouse=True)
def _clean_environment(agent: AgentStub) -> None:
    agent.env = {}


def calm_and_hit(agent: AgentStub, spec: JobSpec, at_step: int) -> tuple[Run, Run]:
    """One run that nobody disturbs, and one that loses a worker in the middle of an epoch, and has another one from the
    next generation on."""
    calm = Run(agent, spec)
    calm.outcome()
    agent.env = {"STEP_S": "0.02"}
    hit = Run(agent, spec)
    hit.train_to(at_step)
    hit.lose(1)
    hit.outcome()
    return calm, hit


@pytest.mark.integration("Augmented")
@pytest.mark.parametrize("name", ["Augmented", "KeepsGenerators", "LoadsAtRandom"])
def test_a_lost_worker_changes_no_random_sample(agent: AgentStub, name: str) -> None:
    spec = data_spec(name, hyperparameters={"batch_size": 8, "epochs": 5, "lr": 0.01})
    calm, hit = calm_and_hit(agent, spec, 16)
    assert hit.outcome().state_digest == calm.outcome().state_digest
    assert hit.outcome().metrics == calm.outcome().metrics


@pytest.mark.integration("Augmented")
@pytest.mark.parametrize("name", ["Augmented", "KeepsGenerators", "LoadsAtRandom"])
def test_a_resume_draws_what_the_undisturbed_run_drew(agent: AgentStub, name: str) -> None:
    spec = data_spec(name, 3, checkpointing={"every_n_steps": 5})
    whole = finished(agent.run(spec))
    resume_from(agent, spec, whole, agent.commit(whole, 5))


@pytest.mark.slow
def test_a_resume_draws_the_same_in_loader_workers_that_are_not_forked(agent: AgentStub) -> None:
    spec = data_spec("LoadsInNewProcesses", 1, checkpointing={"every_n_steps": 15})
    whole = finished(agent.run(spec))
    resume_from(agent, spec, whole, agent.commit(whole, 15))
    assert agent.log(whole[0]).count("each creates data_noise.GENERATOR anew") == 1


def test_random_samples_belong_to_logical_shards(agent: AgentStub) -> None:
    """Fewer ranks draw the same for each shard, and for each part of an evaluation."""
    spec = data_spec("Augmented", 3)
    first, *others = (finished(agent.run(spec, world_size=ranks))[0].outcome for ranks in (1, 2, 3))
    assert first is not None
    assert "eval_loss" in first.metrics
    for other in others:
        assert other is not None
        assert (other.state_digest, other.metrics) == (first.state_digest, first.metrics)


def test_the_seed_decides_about_random_samples(agent: AgentStub) -> None:
    first, second = (finished(agent.run(data_spec("Augmented", seed=seed)))[0] for seed in (0, 1))
    assert first.series("loss") != second.series("loss")


def test_a_random_split_is_the_same_on_all_ranks_and_for_training_and_holdout(
    agent: AgentStub,
) -> None:
    spec = data_spec("Splits")
    logs = [agent.log(worker) for worker in finished(agent.run(spec))]
    logs += [agent.log(worker) for worker in finished(agent.run(spec))]  # other processes
    told = {
        tuple(re.findall(r"^(training|held out|also drawn) (.+)$", log, re.MULTILINE))
        for log in logs
    }
    assert len(told) == 1
    lines = told.pop()
    parts = {name: {int(one) for one in re.findall(r"\d+", text)} for name, text in lines}
    assert len(parts["training"]) == 30
    assert parts["training"] | parts["held out"] == set(range(40))
    assert lines[1] == lines[3], "both calls draw the same, from whatever generator"
