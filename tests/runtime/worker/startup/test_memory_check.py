"""Real workers hold their model against the memory of their host, and of a small stand-in GPU."""

from __future__ import annotations

import re
from typing import Any

import pytest

from distroml.model.layout.fit import Estimate, Kind, Memory
from distroml.model.layout.footprint import Load, ModelSize, least_bytes
from distroml.model.layout.placement import layout_of
from distroml.spec import JobSpec
from tests.runtime.training.strategies.harness import RankFailed, job, play
from tests.runtime.worker.agent_stub import AgentStub
from tests.runtime.worker.startup import sized_adapters

pytestmark = pytest.mark.slow

MIB = 2**20
SIZE = ModelSize(
    weight_bytes=8 * MIB, trained_bytes=8 * MIB, layer_bytes=MIB // 4, optimizer_slots=2
)


def stack(strategy: str, workers: int, adapter: str = "Stack", **fields: Any) -> JobSpec:
    usual = {
        "entrypoint": f"{sized_adapters.__name__}:{adapter}",
        "model_options": {"width": 256, "layers": 32},
        "resources": {"gpus_per_worker": 1},
        "hyperparameters": {"batch_size": 8, "optimizer": "adamw"},
        "checkpointing": {"enabled": False},
        "steps": 4,
    }
    return job(strategy, workers, **usual | fields)


def limit_gpus(agent: AgentStub, monkeypatch: pytest.MonkeyPatch, size_bytes: int) -> None:
    monkeypatch.setitem(agent.env, "STANDIN_MEMORY_BYTES", str(size_bytes))


@pytest.mark.integration
def test_weights_beyond_the_host_are_refused_before_they_get_memory(agent: AgentStub) -> None:
    spec = stack("fsdp", 2, resources={}, model_options={"width": 2**19, "layers": 64})
    with pytest.raises(RankFailed, match=r"InvalidSpec.*2 workers on one node.*64\.0 TiB weights"):
        play(agent, spec, nodes="aa")


@pytest.mark.integration
def test_weights_beyond_the_gpu_are_refused(
    gpu_agent: AgentStub, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_gpus(gpu_agent, monkeypatch, 7 * MIB)
    with pytest.raises(RankFailed, match=r"InvalidSpec.*GPU has 7\.0 MiB\. This would fit: resou"):
        play(gpu_agent, stack("data_parallel", 1))


def test_a_job_that_runs_out_of_memory_gets_advice_with_which_it_completes(
    gpu_agent: AgentStub, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_gpus(gpu_agent, monkeypatch, 23 * MIB)
    told = r"error=.OutOfMemoryError.*32\.0 MiB.*fit: distributed: \{strategy: fsdp, copies: 1\}"
    with pytest.raises(RankFailed, match=told):
        play(gpu_agent, stack("data_parallel", 2))
    assert play(gpu_agent, stack("fsdp", 2, distributed={"copies": 1})).digest


def test_an_estimate_that_is_too_high_only_warns_even_a_strict_job(
    gpu_agent: AgentStub, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_gpus(gpu_agent, monkeypatch, 28 * MIB)
    (rank,) = play(gpu_agent, stack("data_parallel", 1, "MostlyUnused", strict=True)).ranks
    assert "warning: GPU memory may run out" in gpu_agent.log(rank)


def test_the_estimate_grows_with_the_peak_where_fsdp_keeps_half_precision_copies(
    gpu_agent: AgentStub, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_gpus(gpu_agent, monkeypatch, 64 * MIB)
    peaks_mib, estimates_mib = [], []
    for precision in ("fp32", "bf16"):
        spec = stack("fsdp", 2, "MostlyFrozen", precision=precision)
        log = gpu_agent.log(play(gpu_agent, spec).ranks[0])
        peaks_mib.append(max(map(int, re.findall(r"peak (\d+)", log))) / MIB)
        estimates_mib.append(float(re.findall(r"needs about ([\d.]+) MiB", log)[0]))
    added_mib = peaks_mib[1] - peaks_mib[0]
    assert added_mib > 3
    assert estimates_mib[1] - estimates_mib[0] == pytest.approx(added_mib, rel=0.1)


ACCUMULATING = {"hyperparameters": {"batch_size": 8, "optimizer": "adamw", "accumulate": 2}}


@pytest.mark.parametrize(
    ("strategy", "fields"),
    [
        ("data_parallel", {}),
        ("zero", {}),
        ("fsdp", {}),
        ("fsdp", {"precision": "bf16"}),
        ("fsdp", ACCUMULATING),
        ("fsdp", ACCUMULATING | {"distributed": {"reduction": "fast", "copies": 1}}),
        ("pipeline", {}),
        ("tensor", {}),
        ("hybrid", {"distributed": {"mesh": {"shard": 2, "pipeline": 2}}}),
        ("local_sgd", {"distributed": {"sync_every_n_steps": 1}}),
        ("diloco", {"distributed": {"sync_every_n_steps": 1}}),
        ("parameter_server", {}),
    ],
)
def test_the_estimate_is_near_the_peak_and_the_bound_below_it(
    gpu_agent: AgentStub, strategy: str, fields: dict[str, Any]
) -> None:
    nodes = "abcd" if strategy in ("zero", "hybrid") else "ab"
    spec = stack(strategy, len(nodes), **fields)
    load = Load(pieces=len(layout_of(spec, nodes).held_by(0)))
    estimate = Estimate(SIZE, spec, Memory(Kind.GPU, 2**30, (load,)))
    logs = "".join(map(gpu_agent.log, play(gpu_agent, spec).ranks))
    peak_bytes = max(map(int, re.findall(r"peak (\d+)", logs)))
    assert least_bytes(SIZE, spec, load) <= peak_bytes
    assert estimate.terms.total() == pytest.approx(peak_bytes, rel=0.2)
