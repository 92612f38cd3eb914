"""On a GPU, a kernel that is not deterministic is refused, unless the job or its age says otherwise."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from msgspec.structs import replace

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from tests.runtime.training.strategies.harness import job
from tests.runtime.worker.agent_stub import AgentStub, StubWorker

pytestmark = pytest.mark.slow


class Putting(BuiltinAdapter):
    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        values = torch.zeros(2, device=self.device)
        values.put_(torch.zeros(2, dtype=torch.int64, device=self.device), values + 1)
        return super().train_step(state, batch, dist)


def ended(agent: AgentStub, arithmetic: int, **resources: Any) -> StubWorker:
    spec = job(
        workers=1,
        steps=2,
        entrypoint="tests.runtime.worker.startup.test_kernels:Putting",
        resources=resources,
    )
    plan = agent.plan(spec, agent.new_run(), agent.join())
    worker = agent.spawn(replace(plan, arithmetic=arithmetic))
    agent.wait_exit([worker])
    return worker


def test_a_refusal_names_the_operation_and_the_way_out(gpu_agent: AgentStub) -> None:
    assert ended(gpu_agent, 3, gpus_per_worker=1).failure.error.startswith(
        "InvalidSpec: Torch has no deterministic kernel for put_. Use another operation, or set "
        "resources.deterministic_kernels to false"
    )


@pytest.mark.parametrize(("arithmetic", "wanted"), [(3, False), (2, True)])
def test_a_job_that_opts_out_or_began_earlier_goes_on(
    gpu_agent: AgentStub, arithmetic: int, wanted: bool
) -> None:
    assert ended(gpu_agent, arithmetic, gpus_per_worker=1, deterministic_kernels=wanted).outcome
