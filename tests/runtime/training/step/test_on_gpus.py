"""Data parallel on the stand-in: the host's waits, the device's memory and the bytes between hosts, with the bits of the CPU."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.communication.topology import Topology
from distroml.spec import JobSpec
from tests.runtime.training.step import device_adapters
from tests.runtime.training.strategies.harness import BUILTIN, Kill, job, play
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.test_in_place_recovery import MODELS
from tests.standin import Host
from tests.standin.counting import counted
from tests.standin.running import run_on

pytestmark = pytest.mark.slow

MAX_WAITS = 2
"""One in ``dist.backward``, and one for what ``train_step`` returns."""
GPUS = {"gpus_per_worker": 1, "min_workers": 1}
RARELY = {"every_n_steps": 100}
WIDE = {
    "model": "mlp",
    "model_options": {"hidden": 260, "layers": 12},
    "steps": 5,
    "checkpointing": RARELY,
}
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
    "masked-alone-fp16": (1, "a", MASKED | {"precision": "fp16"}),
    "masked-four-shards": (4, "ab", MASKED | IN_PARTS),
}
"""Logical shards, the nodes of the ranks, and further fields."""


@pytest.mark.parametrize("case", CASES)
def test_the_host_waits_at_most_twice_in_a_step(gpu_agent: AgentStub, case: str) -> None:
    shards, nodes, fields = CASES[case]
    fields = fields | {"steps": 6, "checkpointing": RARELY}
    on_gpus = job(workers=shards, resources=GPUS, **fields)
    counts = counted(gpu_agent, on_gpus, nodes=nodes)
    assert counts.most_waits <= (MAX_WAITS if case.startswith("masked") else 1), counts.callers
    if "precision" not in fields:  # each kind of device has its own rules of autocast
        on_cpu = job(workers=shards, resources={"min_workers": 1}, **fields)
        assert counts.digest == play(gpu_agent, on_cpu, nodes=nodes).digest


def test_a_batch_without_targets_is_no_overflow(gpu_agent: AgentStub) -> None:
    entrypoint = f"{device_adapters.__name__}:SometimesEmpty"
    play(gpu_agent, job(workers=1, resources=GPUS, entrypoint=entrypoint, precision="fp16"))


def test_error_feedback_waits_once_for_all_parameters(gpu_agent: AgentStub) -> None:
    compression = {"enabled": True, "method": "topk"}
    counts = counted(gpu_agent, job(workers=2, resources=GPUS, compression=compression, **WIDE))
    assert counts.most_waits <= MAX_WAITS, counts.callers


def test_calls_of_dist_within_backward_do_not_mix_with_buckets(gpu_agent: AgentStub) -> None:
    entrypoint = f"{device_adapters.__name__}:TalkingInBackward"
    played = play(gpu_agent, job(workers=2, resources=GPUS, entrypoint=entrypoint, **WIDE))
    assert played.digest == play(gpu_agent, job(workers=2, entrypoint=BUILTIN, **WIDE)).digest


def test_batches_and_the_weights_of_losses_need_no_wait(tmp_path: Path) -> None:
    assert "all hold" in run_on(Host(tmp_path, 1), "tests.runtime.training.step.without_waits")


def test_a_checkpoint_costs_one_wait(gpu_agent: AgentStub) -> None:
    spec = job(workers=1, resources=GPUS, steps=6, checkpointing={"every_n_steps": 4}, **NORMALIZED)
    counts = counted(gpu_agent, spec)
    assert counts.most_waits == 2, counts.callers


def test_a_comparison_of_holders_costs_one_wait(gpu_agent: AgentStub) -> None:
    health = {"compare_every_n_steps": 4, "audit_every_n_steps": 0}
    fields = {"checkpointing": {"enabled": False}, "health": health}
    counts = counted(gpu_agent, job(workers=2, resources=GPUS, steps=6, **fields))
    assert sorted(one.total() for one in counts.steps) == [1, 1, 1, 1, 2, 2], counts.callers


def test_no_rank_updates_from_the_garbage_of_another(gpu_agent: AgentStub) -> None:
    spec = job(workers=2, resources=GPUS, steps=6, entrypoint=f"{device_adapters.__name__}:Garbage")
    played = play(gpu_agent, spec, Kill(1, step=device_adapters.GARBAGE_STEP, exchange=1000))
    assert played.digest == play(gpu_agent, job(workers=2, steps=6, entrypoint=BUILTIN)).digest


def test_buckets_share_their_scratch_memory(gpu_agent: AgentStub) -> None:
    spec = job(
        workers=2, resources=GPUS, entrypoint=f"{device_adapters.__name__}:SmallBuckets", **WIDE
    )
    counts = counted(gpu_agent, spec)
    # Weights, their gradients and Adam's moments are 4; scratch memory for each bucket would be 1 more.
    assert counts.peak_bytes <= 4.5 * parameter_bytes(spec)


@pytest.mark.parametrize(
    ("nodes", "kills", "half", "copies"),
    [
        ("aabb", (), False, 2),
        ("aaaabbbb", (), False, 2),
        ("aabb", (), True, 3 / 2),
        ("aabb", (Kill(1, step=1, replace=False),), False, 2),
    ],
    ids=["2x2", "2x4", "half", "shrunk"],
)
def test_hosts_exchange_little_more_than_a_ring(
    gpu_agent: AgentStub, nodes: str, kills: tuple[Kill, ...], half: bool, copies: float
) -> None:
    """``copies`` of the gradients in single precision cross the network."""
    fields = WIDE | {"steps": 7, "entrypoint": f"{device_adapters.__name__}:OnHosts"}
    if half:
        fields["compression"] = {"enabled": True, "method": "bf16"}
    spec = job(workers=len(nodes), resources=GPUS, **fields)
    counts = counted(gpu_agent, spec, *kills, nodes=nodes)
    hosts = [node for rank, node in enumerate(nodes) if rank not in [one.who for one in kills]]
    abroad = sum(
        size
        for own, sizes in zip(hosts, counts.sent_to, strict=True)
        for other, size in zip(hosts, sizes, strict=True)
        if other != own
    )
    size_bytes = parameter_bytes(spec)
    ring = Topology(hosts, LogicalShards(len(nodes), 0, len(hosts))).ring_bytes(
        size_bytes // (1 + half)
    )
    assert abroad == pytest.approx(copies * size_bytes, rel=0.02)
    assert abroad <= 1.3 * ring
    assert counts.most_waits == 1, counts.callers
    alone = job(workers=len(nodes), resources={"min_workers": 1}, **fields)
    assert counts.digest == play(gpu_agent, alone, nodes="a").digest


def parameter_bytes(spec: JobSpec) -> int:
    return sum(one.nbytes for one in BuiltinAdapter().build_model(spec).parameters())
