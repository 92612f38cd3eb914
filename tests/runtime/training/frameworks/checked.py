"""The health checks under a framework other than torch."""

from __future__ import annotations

from contextlib import closing, contextmanager
from pathlib import Path

from msgspec.structs import replace

from distroml.model.jobs.incidents import FailureKind
from distroml.spec import convert_spec
from distroml.spec.health import Health
from tests.runtime.training.frameworks.extras import with_extras
from tests.runtime.training.strategies.faults import Fault, disturbed, found
from tests.runtime.worker import agent_stub
from tests.suite.scratch import scratch_directory


@contextmanager
def _job(framework: str, entrypoint: str, folder: Path, steps: int):
    spec = convert_spec(
        {
            "framework": framework,
            "entrypoint": entrypoint,
            "env": with_extras(folder, Path(agent_stub.__file__).parent),
            "resources": {"workers": 2},
            "hyperparameters": {"batch_size": 11},
            "steps": steps,
        }
    )
    with (
        scratch_directory() as directory,
        closing(agent_stub.AgentStub(Path(directory))) as agent,
    ):
        agent.env = {
            "JAX_COMPILATION_CACHE_DIR": str(agent.directory / "compiled"),
            "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        }
        yield agent, spec


def assert_errors_are_found(framework: str, entrypoint: str, folder: Path) -> None:
    with _job(framework, entrypoint, folder, steps=8) as (agent, spec):
        nan = disturbed(agent, spec, Fault("nan", 0, [3])).played
        audited = replace(spec, health=Health(audit_every_n_steps=1))
        flip = disturbed(agent, audited, Fault("flip", 1, [4])).played
        agent.health = None
        calm = disturbed(agent, spec).played
    assert found(nan) == [(FailureKind.NOT_FINITE, 3, [0])]
    assert found(flip) == [(FailureKind.MISCALCULATION, 4, [1])]
    assert nan.digest == flip.digest == calm.digest
    assert nan.outcome.metrics == flip.outcome.metrics == calm.outcome.metrics


def assert_a_slow_host_is_found(framework: str, entrypoint: str, folder: Path) -> None:
    with _job(framework, entrypoint, folder, steps=24) as (agent, spec):
        fault = Fault("sleep", 1, range(1, 25), is_lasting=True)
        slow = disturbed(agent, spec, fault, sleep_s=0.12).played  # for each gradient
        agent.health = None
        calm = disturbed(agent, spec).played
    assert [(kind, ranks) for kind, _, ranks in found(slow)] == [(FailureKind.SLOW_HOST, [1])]
    assert slow.digest == calm.digest
