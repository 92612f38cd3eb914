"""How often the host of a data-parallel rank waits for its device. The bits are those of the same job on the CPU."""

from __future__ import annotations

from typing import Any

import pytest

from tests.runtime.training.step import device_adapters
from tests.runtime.training.strategies.harness import job, play
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.test_in_place_recovery import MODELS
from tests.standin.counting import counted

pytestmark = pytest.mark.slow

MAX_WAITS = 2
NORMALIZED = {"entrypoint": f"{device_adapters.__name__}:Normalized"}
MASKED = {"entrypoint": f"{device_adapters.__name__}:Masked"}
IN_PARTS = {"hyperparameters": {"accumulate": 2, "clip_norm": 0.5}}
CASES: dict[str, tuple[int, str, dict[str, Any]]] = {
    "mlp-alone": (1, "a", {}),
    "mlp-alone-fp16": (1, "a", {"precision": "fp16"}),
    "mlp-fp16": (2, "ab", {"precision": "fp16", **IN_PARTS}),
    "transformer-bf16": (2, "ab", {"precision": "bf16", **MODELS["transformer"], **IN_PARTS}),
    "batch-norm-alone": (1, "a", NORMALIZED | IN_PARTS),
    "batch-norm-three-shards": (3, "ab", NORMALIZED | IN_PARTS),
    "masked-four-shards": (4, "ab", MASKED | IN_PARTS),
}
"""Logical shards, the nodes of the ranks, and further fields."""


@pytest.mark.parametrize("case", CASES)
def test_the_host_waits_twice_in_a_step(gpu_agent: AgentStub, case: str) -> None:
    shards, nodes, fields = CASES[case]
    fields = fields | {"steps": 6, "checkpointing": {"every_n_steps": 100}}
    on_gpus = job(workers=shards, resources={"gpus_per_worker": 1, "min_workers": 1}, **fields)
    counts = counted(gpu_agent, on_gpus, nodes=nodes)
    assert counts.most_waits <= MAX_WAITS, counts.callers
    if "precision" not in fields:  # each kind of device has its own rules of autocast
        on_cpu = job(workers=shards, resources={"min_workers": 1}, **fields)
        assert counts.digest == play(gpu_agent, on_cpu, nodes=nodes).digest
