"""What findings do to a GPU, and the limits on quarantines."""

from __future__ import annotations

from typing import Any

from distroml.consensus.handlers.gpu_health import PER_JOB, PER_JOB_S
from distroml.model.commands.gpu_health import Finding, ReportGpu, SettleGpuError
from distroml.model.commands.gpus import RegisterGpus, SetGpuState
from distroml.model.nodes.gpus import Gpu, GpuDevice, GpuState
from tests.builders import Log, node, submit


def with_gpus(count: int) -> Log:
    log = Log()
    log.ok(node("a"))
    devices = tuple(
        GpuDevice(uuid=f"GPU-{index}", index=index, model="H100", memory_bytes=1)
        for index in range(count)
    )
    log.ok(RegisterGpus(node="a", incarnation=1, devices=devices))
    return log


def report(index: int, finding: Finding, **fields: Any) -> ReportGpu:
    return ReportGpu(node="a", uuid=f"GPU-{index}", finding=finding, reason="why", **fields)


def gpu(log: Log, index: int) -> Gpu:
    return log.state.nodes["a"].gpus[index]


def fails_its_probe(log: Log, index: int, job_id: str = "job-1", at: float | None = None) -> Gpu:
    log.ok(report(index, Finding.SUSPECT, job_id=job_id), at)
    log.ok(report(index, Finding.FAULTY, suspect_since=gpu(log, index).changed_at), at)
    return gpu(log, index)


def test_a_late_probe_clears_neither_a_quarantine_nor_a_newer_suspicion() -> None:
    log = with_gpus(2)
    log.ok(report(0, Finding.SUSPECT))
    passed = report(0, Finding.CLEARED, suspect_since=gpu(log, 0).changed_at)
    log.ok(passed)
    log.ok(report(0, Finding.SUSPECT))
    assert log(passed).outcome.error == "conflict"
    passed = report(0, Finding.CLEARED, suspect_since=gpu(log, 0).changed_at)
    log.ok(report(0, Finding.FAULTY))
    assert log(passed).outcome.error == "conflict"
    log.ok(report(0, Finding.SUSPECT))
    assert gpu(log, 0).state is GpuState.QUARANTINED


def test_a_third_of_the_cluster_is_the_limit_and_it_says_so() -> None:
    log = with_gpus(6)
    states = [fails_its_probe(log, index, f"job-{index}").state for index in range(3)]
    assert states == [GpuState.QUARANTINED, GpuState.QUARANTINED, GpuState.HEALTHY]
    (event,) = log.applied[-1].events
    assert "not quarantined, since the limit of 2 of the cluster's 6 GPUs" in event.data["reason"]
    assert not log.ok(report(2, Finding.FAULTY)).events  # it is said once
    log.ok(report(3, Finding.SUSPECT))
    (event,) = log.ok(report(3, Finding.FAULTY)).events
    assert "GPU 3 is SUSPECT: why; not quarantined" in event.data["reason"]
    log.ok(SetGpuState(node="a", uuid="GPU-0", reason="seen", drained=True))
    assert fails_its_probe(log, 2).state is GpuState.QUARANTINED


def test_a_lost_gpu_is_quarantined_beyond_the_limit() -> None:
    log = with_gpus(2)
    for index in (0, 1):
        log.ok(report(index, Finding.LOST))
        assert gpu(log, index).state is GpuState.QUARANTINED


def test_one_job_takes_out_few_gpus_of_a_large_cluster() -> None:
    log = with_gpus(60)
    found = [fails_its_probe(log, index) for index in range(PER_JOB + 1)]
    assert [one.is_usable for one in found] == [False] * PER_JOB + [True]
    assert "under one job" in found[-1].reason
    assert not fails_its_probe(log, 20, "another").is_usable
    assert not fails_its_probe(log, 21, at=2 * PER_JOB_S).is_usable


def test_unknown_gpu_or_incident_is_refused() -> None:
    log = with_gpus(1)
    log.ok(submit())
    assert log(report(7, Finding.FAULTY)).outcome.error == "not-found"
    settle = SettleGpuError(job_id="job-1", incident=1, is_fault=False, reason="why")
    assert log(settle).outcome.error == "wrong-status"
