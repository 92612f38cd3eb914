"""The harness disturbs a run where it is told to, and says truly what that cost."""

from __future__ import annotations

import pytest

from tests.runtime.training.strategies.harness import ALL, Kill, Resize, job, play, undisturbed
from tests.runtime.worker.agent_stub import AgentStub

pytestmark = pytest.mark.slow


def test_only_the_loss_of_all_ranks_costs_data_parallel_steps(agent: AgentStub) -> None:
    spec = job(workers=3, steps=24)
    played = play(
        agent,
        spec,
        Kill(ALL, step=7),
        Kill(1, step=8, exchange=1),
        Kill("a", step=10, replace=False),
        Resize((0, "c", "d"), step=11),
        Resize((1, 2), step=15),
        nodes="aab",
    )
    assert played.digest == undisturbed(agent, spec).digest
    assert played.sources[0] == "checkpoint of step 5"
    assert played.steps_lost == [2, 0, 0, 0, 0]
    assert len(played.ranks) == 2
