"""The user's own optimizers on real workers that are lost."""

from __future__ import annotations

from typing import Any

import pytest

from tests.runtime.training.strategies.harness import ALL, Kill, job, play, undisturbed
from tests.runtime.training.strategies.sharding import own_optimizers
from tests.runtime.worker.agent_stub import AgentStub

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("strategy", "workers", "distributed"),
    [
        ("hybrid", 4, {"mesh": {"pipeline": 2, "tensor": 2}}),
        ("parameter_server", 3, {"servers": 2, "max_staleness": 2}),
    ],
)
def test_a_wrapper_with_two_states_loses_no_bit(
    agent: AgentStub, strategy: str, workers: int, distributed: dict[str, Any]
) -> None:
    entrypoint = f"{own_optimizers.__name__}:Layered"
    spec = job(strategy, workers, entrypoint=entrypoint, distributed=distributed, steps=10)
    played = play(agent, spec, Kill(1, step=6), Kill(ALL, step=8))
    assert played.digest == undisturbed(agent, spec).digest
