"""What only one rank's code does is blamed on no host, and rolls no run back."""

import pytest
from msgspec.structs import replace

from distroml.model.jobs.health import Remedy
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.training.health.audits.sampling import next_audited
from distroml.spec.health import AUDIT_EVERY_N_STEPS
from tests.runtime.training.health.audits.test_audits import (
    ALL,
    OFF,
    erring,
    first_anomaly,
    found,
    marked,
    summary,
)
from tests.runtime.training.strategies.harness import play

SEED, AUDITED = next(
    (seed, step)
    for seed in range(1000)
    if (step := next_audited(2, AUDIT_EVERY_N_STEPS, seed)) in range(3, 8)
)
"""A seed with which the default checks audit an early step, and that step."""


def job_of(adapter, health=None, **params):
    return replace(erring(adapter, health=health, seed=SEED), params=params)


def played_unblamed(agent, spec):
    """Run a job to its end, which a rollback would keep it from reaching."""
    ranks = agent.form(spec, agent.new_run(), [None] * 3, 1, nodes="abc")
    try:
        agent.pump(
            lambda: all(rank.anomalies or rank.exit_status is not None for rank in ranks), "the end"
        )
        assert [summary(anomaly) for anomaly in ranks[0].anomalies] == []
        assert ranks[0].outcome is not None, agent.log(ranks[0])
        return ranks[0]
    finally:
        for rank in ranks:
            agent.kill_if_alive(rank)


@pytest.mark.integration("torch-default")
@pytest.mark.parametrize(
    ("draws", "health"),
    [("torch", {}), ("torch", ALL), ("python", ALL), ("numpy", ALL), ("own", ALL)],
    ids=["torch-default", "torch", "python", "numpy", "own"],
)
def test_a_rank_may_draw_a_random_number_to_print_an_example(agent, draws, health):
    rank = played_unblamed(agent, job_of("PrintsExamples", health, draws=draws))
    assert "some ranks draw more random numbers" in agent.log(rank)
    unchecked = play(agent, job_of("PrintsExamples", OFF, draws=draws))
    assert rank.outcome.state_digest == unchecked.digest


@pytest.mark.slow
def test_a_single_draw_in_an_audited_step_blames_no_host(agent):
    played_unblamed(agent, job_of("PrintsExamples", draws="torch", once=AUDITED))


@pytest.mark.slow
def test_audits_go_on_after_a_single_draw(agent):
    spec = job_of("PrintsExamples", ALL, draws="torch", once=3, faults="flip 0 6 2")
    assert found(play(agent, spec)) == [marked("miscalculation", 6, 0)]


@pytest.mark.slow
def test_default_audits_blame_no_host_for_a_result_that_it_repeats(agent):
    rank = played_unblamed(agent, job_of("ScalesOnOneRank"))
    assert "set health.audit_every_n_steps" in agent.log(rank)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [f"flip 1 {AUDITED} 2", f"noise 1 {AUDITED} *"])
def test_default_audits_find_a_host_that_does_not_repeat_its_results(agent, fault):
    anomaly = first_anomaly(agent, job_of("Plain", faults=fault), "abc")
    assert summary(anomaly) == (FailureKind.MISCALCULATION, AUDITED, [1], True, Remedy.ROLL_BACK)
