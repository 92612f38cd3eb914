"""Real workers of a JAX job are killed. ``KILLS=100`` makes more kills."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.spec import convert_spec
from tests.runtime.training.frameworks.extras import with_extras
from tests.runtime.training.frameworks.jobs import KILLS, Disturbed, assert_as_calm
from tests.runtime.worker.agent_stub import AgentStub

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600 + 60 * KILLS)]


def test_kills_a_spare_fewer_ranks_and_fewer_processors_change_no_bit(agent: AgentStub) -> None:
    spec = convert_spec(
        {
            "framework": "jax",
            "entrypoint": "jax_adapters:Noisy",
            "env": with_extras(Path(__file__).parent),
            "resources": {"workers": 2, "min_workers": 1},
            "hyperparameters": {"batch_size": 16},
            "checkpointing": {"every_n_steps": 7},
        }
    )
    # Compiling takes most of a replacement's time. The calm run compiles by itself.
    agent.env = {
        "JAX_COMPILATION_CACHE_DIR": str(agent.directory / "compiled"),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
    }
    run = Disturbed(agent, spec)
    run.kill_at_random(seed=0, kills=KILLS - 1)  # the last one is for the spare

    agent.env |= {"JAX_LOG_COMPILES": "1"}
    spare = run.add_spare()
    compiled = agent.log(spare).count("Compiling ")
    run.lose(1, spare)
    run.train(10)  # two epochs, with their short last batches and evaluations
    assert agent.log(spare).count("Compiling ") == compiled > 0

    agent.env = {"ONE_PROCESSOR": "1"}
    assert_as_calm(run, world_size=1)
