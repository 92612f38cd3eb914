"""Real workers of a JAX job are killed. ``KILLS=100`` makes more kills."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from distroml.spec import convert_spec
from tests.runtime.training.frameworks.continuing import assert_takes_changes
from tests.runtime.training.frameworks.extras import with_extras
from tests.runtime.training.frameworks.jobs import (
    KILLS,
    Disturbed,
    assert_as_calm,
    assert_undoes_a_flip,
)
from tests.runtime.worker.agent_stub import AgentStub
from tests.suite.scratch import scratch_directory

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600 + 60 * KILLS)]


@pytest.mark.usefixtures("jax_imported")
def test_kills_a_spare_fewer_ranks_and_fewer_processors_change_no_bit(agent: AgentStub) -> None:
    """The calm run is on ``agent``, whose worker imports JAX and compiles by itself, as those of users do."""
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
    with (
        scratch_directory() as folder,
        closing(AgentStub(Path(folder))) as warm,
    ):
        warm.env = {
            "JAX_COMPILATION_CACHE_DIR": str(warm.directory / "compiled"),
            "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        }
        run = Disturbed(warm, spec)
        run.kill_at_random(seed=0, kills=KILLS - 1)  # the last one is for the spare

        warm.env |= {"JAX_LOG_COMPILES": "1"}
        spare = run.add_spare()
        compiled = warm.log(spare).count("Compiling ")
        run.lose(1, spare)
        run.train(10)  # two epochs, with their short last batches and evaluations
        assert warm.log(spare).count("Compiling ") == compiled > 0

        agent.env = {"ONE_PROCESSOR": "1"}
        assert_as_calm(run, world_size=1, agent=agent)


@pytest.mark.usefixtures("jax_imported", "quick_compiler")
def test_a_flipped_bit_is_undone() -> None:
    assert_undoes_a_flip("jax", "jax_adapters:Noisy", Path(__file__).parent, "kernel")


@pytest.mark.usefixtures("jax_imported")
def test_a_job_that_continues_another_has_its_own_optimizer_settings() -> None:
    assert_takes_changes("jax", "jax_adapters:Injected", Path(__file__).parent)
