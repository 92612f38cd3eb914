"""What must hold when a job of JAX or Keras continues another one with other settings."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from distroml.runtime.worker.startup.settings.notices import NEW_ARRAY_OPTIMIZER
from tests.runtime.training.frameworks.extras import with_extras
from tests.runtime.training.strategies.harness import job, play
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.startup.settings.runs import changed, continued
from tests.suite.scratch import scratch_directory


def assert_takes_changes(framework: str, entrypoint: str, folder: Path) -> None:
    """The adapter must build its optimizer from ``hyperparameters``, and have held-out data."""
    spec = job(
        workers=1, steps=3, framework=framework, entrypoint=entrypoint, env=with_extras(folder)
    )
    with scratch_directory() as directory, closing(AgentStub(Path(directory))) as agent:
        first = play(agent, changed(spec, {"steps": 2}))
        assert continued(agent, first, spec).digest == play(agent, spec).digest
        changes: list[dict[str, Any]] = [{"weight_decay": 0.1}, {"optimizer": "sgd"}]
        for change in changes:
            knobs = {"batch_size": 32, "lr": 1e-30} | change
            halted = continued(agent, first, changed(spec, {"hyperparameters": knobs}))
            assert halted.ranks[0].series("lr") == {3: pytest.approx(1e-30, abs=1e-36)}
            assert halted.outcome.metrics["eval_loss"] == first.outcome.metrics["eval_loss"]
            assert (NEW_ARRAY_OPTIMIZER in agent.log(halted.ranks[0])) == ("optimizer" in change)
