"""Real workers of a Keras job are killed. ``KILLS=100`` makes more kills."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from distroml.spec import convert_spec
from tests.runtime.training.frameworks.continuing import assert_takes_changes
from tests.runtime.training.frameworks.extras import with_extras
from tests.runtime.training.frameworks.jobs import (
    KILLS,
    TIMEOUT_S,
    Disturbed,
    assert_undoes_a_flip,
    outcome_of,
)
from tests.runtime.worker.agent_stub import AgentStub
from tests.suite.scratch import scratch_directory

pytestmark = [pytest.mark.slow, pytest.mark.timeout(TIMEOUT_S + 60 * KILLS)]


@pytest.mark.usefixtures("keras_imported")
def test_kills_a_spare_and_fewer_processors_change_no_bit(agent: AgentStub) -> None:
    """The calm run is on ``agent``, whose workers import TensorFlow themselves, as those of users do."""
    spec = convert_spec(
        {
            "framework": "tensorflow",
            "entrypoint": "keras_adapters:Noisy",
            "env": with_extras(Path(__file__).parent),
            "resources": {"workers": 2},
            "hyperparameters": {"batch_size": 11},
            "checkpointing": {"every_n_steps": 7},
        }
    )
    with (
        scratch_directory() as folder,
        closing(AgentStub(Path(folder))) as warm,
    ):
        run = Disturbed(warm, spec)
        run.kill_at_random(seed=0, kills=KILLS - 1)  # the last one is for the spare

        spare = run.add_spare()
        traces = warm.log(spare).count("Tracing")
        run.lose(1, spare)
        run.train(10)  # two epochs, with their short last batches and evaluations
        assert warm.log(spare).count("Tracing") == traces > 0
        disturbed = run.stop()

    agent.env = {"ONE_PROCESSOR": "1"}
    ranks = agent.start(replace(spec, steps=disturbed.step), agent.new_run())
    calm = outcome_of(agent, ranks)
    assert disturbed.state_digest == calm.state_digest
    assert disturbed.sample_digest == calm.sample_digest
    for name in ("loss", "lr", "eval_loss", "dense_1_accuracy", "eval_dense_1_accuracy"):
        told = {item for one in run.everybody for item in one.series(name).items()}
        assert told, name
        assert told <= ranks[0].series(name).items(), name


@pytest.mark.usefixtures("keras_imported")
def test_a_flipped_bit_is_undone() -> None:
    assert_undoes_a_flip("tensorflow", "keras_adapters:Noisy", Path(__file__).parent, "kernel")


@pytest.mark.usefixtures("keras_imported")
def test_a_job_that_continues_another_has_its_own_optimizer_settings() -> None:
    assert_takes_changes("tensorflow", "keras_adapters:Configured", Path(__file__).parent)
