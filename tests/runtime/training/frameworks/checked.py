"""The health checks under a framework other than torch."""

from __future__ import annotations

import tempfile
from contextlib import closing
from pathlib import Path

from distroml.spec import convert_spec
from tests.runtime.training.frameworks.extras import with_extras
from tests.runtime.training.strategies.faults import Fault, disturbed
from tests.runtime.worker import agent_stub


def assert_errors_are_found(framework: str, entrypoint: str, folder: Path) -> None:
    spec = convert_spec(
        {
            "framework": framework,
            "entrypoint": entrypoint,
            "env": with_extras(folder, Path(agent_stub.__file__).parent),
            "resources": {"workers": 2},
            "hyperparameters": {"batch_size": 11},
            "steps": 8,
        }
    )
    with (
        tempfile.TemporaryDirectory(prefix="dml-") as directory,
        closing(agent_stub.AgentStub(Path(directory))) as agent,
    ):
        calm = disturbed(agent, spec).played
        run = disturbed(agent, spec, Fault("flip", 1, [4]), only_trials=True)
    assert [(one["step"], one["culprit"]) for one in run.trials if one["culprit"] is not None] == [
        (4, 1)
    ]
    assert run.played.digest == calm.digest
    assert run.played.outcome.metrics == calm.outcome.metrics
