"""Real workers drop a state that was rolled back, and hand on none that they know to be damaged."""

from __future__ import annotations

import json

import pytest

from distroml.model.jobs.health import RunHealth
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.test_training import spec_of

pytestmark = pytest.mark.integration


def finding(*findings: dict[str, object]):
    env = {"FINDINGS": json.dumps(findings)}
    return spec_of(2, steps=12, entrypoint="tests.integration.finding:Finding", env=env)


def test_rank_that_found_damage_joins_no_generation_before_the_rollback(
    agent: AgentStub,
) -> None:
    calm = agent.run(finding())[0].outcome
    found = {"kind": "corrupt_state", "generation": 1, "step": 5, "reason": "bits differ"}
    spec, run_id = (
        finding(found | {"remedy": "roll_back", "spoils": 2, "ranks": [1]}),
        agent.new_run(),
    )
    ranks = agent.start(spec, run_id)
    agent.pump(lambda: all(one.parked for one in ranks), "both to park")
    assert [one.parked[-1].has_state for one in ranks] == [True, False]

    agent.form(spec, run_id, ranks, 2)
    agent.pump(lambda: len(ranks[1].parked) == 2, "the finder to refuse")
    assert (ranks[1].parked[-1].reason, ranks[1].keys) == ("bits differ", {})

    usual, agent.health = agent.health, RunHealth(valid_since=3)
    try:
        agent.form(spec, run_id, ranks, 3)
    finally:
        agent.health = usual
    agent.wait_exit(ranks)
    assert [one.outcome.state_digest for one in ranks] == [calm.state_digest] * 2
