"""A device error makes its GPU suspect, and the probe decides whether the job pays."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from distroml.model import Culprit, FailureKind, JobStatus
from distroml.model import commands as c
from distroml.model.commands.gpu_health import Finding, ReportGpu
from distroml.model.commands.gpus import RegisterGpus
from distroml.model.nodes.gpus import Gpu, GpuDevice, GpuState
from distroml.model.nodes.host_failures import host_faults
from distroml.model.reports import ProgramEnd, WorkerPhase
from distroml.runtime.coordinator.look_ahead import with_next_generations
from distroml.runtime.coordinator.monitoring.facts import Now
from distroml.runtime.coordinator.monitoring.gpu_errors import PROBE_WAIT_S
from distroml.spec import Resources
from tests.builders import form, members
from tests.runtime.coordinator.scenes import Scene, names, only, why_waiting

ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered"


def running(*, gpus: int = 4, fewest: int | None = None, **fields: Any) -> Scene:
    """Two ranks on the first two GPUs of node a."""
    scene = Scene("a")
    devices = tuple(
        GpuDevice(uuid=f"GPU-{index}", index=index, model="H100", memory_bytes=1)
        for index in range(gpus)
    )
    scene.log.ok(RegisterGpus(node="a", incarnation=1, devices=devices))
    resources = Resources(workers=2, min_workers=fewest, gpus_per_worker=1)
    scene.submitted(resources=resources, **fields)
    scene.log.ok(form("job-1", 1, members("a", "a"), gpus=("GPU-0", "GPU-1")), at=scene.wall_s)
    scene.turn()
    train(scene)
    return scene


def train(scene: Scene, step: int = 10) -> None:
    generation = scene.job().generation
    assert generation is not None
    facts = (
        scene.worker(rank, step=step, gpu=uuid, worker=1 + int(uuid[4:]) + 10 * generation.number)
        for rank, uuid in enumerate(generation.gpus)
    )
    scene.hears("a", *facts)
    scene.step()
    assert scene.job().status is JobStatus.RUNNING


def gpu(scene: Scene, index: int) -> Gpu:
    return (scene.log.state.nodes["a"].gpus or ())[index]


def given(scene: Scene) -> set[str]:
    generation = scene.job().generation
    assert generation is not None
    assert scene.job().status is JobStatus.STARTING, why_waiting(scene)
    return set(generation.gpus)


def breaks(scene: Scene, error: str = ECC) -> None:
    """Rank 1 fails and ends; then as much is decided as can be."""
    scene.fails(1, error)
    scene.dies(1, 1)
    decide(scene)


def decide(scene: Scene) -> None:
    for _ in range(3):
        scene.step(after_s=1.0)
        if scene.job().status is not JobStatus.RECOVERING:
            return


def probed(scene: Scene, index: int, finding: Finding) -> None:
    reason = "it passed its probe" if finding is Finding.CLEARED else "it failed its probe"
    since = gpu(scene, index).changed_at
    uuid = f"GPU-{index}"
    scene.log.ok(
        ReportGpu(node="a", uuid=uuid, finding=finding, reason=reason, suspect_since=since),
        at=scene.wall_s,
    )
    decide(scene)


def test_the_replacement_gets_another_gpu_together_with_the_failure() -> None:
    scene = running()
    scene.fails(1, ECC)
    scene.dies(1, 1)
    failing = scene.turn()
    assert scene.facts is not None
    now = Now(scene.wall_s, scene.monotonic_s)
    both = with_next_generations(scene.log.state, scene.facts, now, scene.settings, failing)
    assert names(scene.apply(both)) == ["FailGeneration", "FormGeneration"]
    assert gpu(scene, 1).state is GpuState.SUSPECT
    assert given(scene) == {"GPU-0", "GPU-2"}


def test_a_confirmed_fault_costs_nothing_even_without_restarts() -> None:
    scene = running(max_restarts=0)
    breaks(scene)
    assert "GPU 1 of node a is being probed" in why_waiting(scene)["job-1"]
    probed(scene, 1, Finding.FAULTY)
    job = scene.job()
    assert given(scene) == {"GPU-0", "GPU-2"}
    assert (job.restarts, job.strikes, scene.log.state.node_failures) == (0, 0, {})
    assert not host_faults(job.incidents)
    (incident,) = job.incidents
    assert incident.cause.kind is FailureKind.GPU
    assert "GPU 1 of node a is quarantined (it failed its probe)" in incident.reason


def test_a_job_whose_gpu_passes_pays_as_for_any_error() -> None:
    scene = running(max_restarts=1)
    breaks(scene)
    probed(scene, 1, Finding.CLEARED)
    job = scene.job()
    assert gpu(scene, 1).is_usable
    assert (job.restarts, job.strikes, scene.log.state.node_failures) == (1, 1, {"a": 1})
    assert job.incidents[0].cause.kind is FailureKind.ERROR
    train(scene)
    breaks(scene)
    probed(scene, 2, Finding.CLEARED)
    assert scene.job().status is JobStatus.FAILED
    assert scene.job().reason.startswith("gave up after 1 restart without progress")
    assert len(scene.job().incidents) == 2


def test_a_job_without_restarts_never_starts_again_on_a_false_alarm() -> None:
    scene = running(max_restarts=0)
    breaks(scene)
    probed(scene, 1, Finding.CLEARED)
    assert (scene.job().status, scene.job().generation_number) == (JobStatus.FAILED, 1)
    assert ECC in scene.job().reason


def test_errors_that_come_faster_than_probes_take_only_two_gpus() -> None:
    scene = running(gpus=8, max_restarts=50)
    breaks(scene)
    train(scene, step=11)
    breaks(scene)
    assert "is being probed" in why_waiting(scene)["job-1"]
    probed(scene, 1, Finding.CLEARED)
    assert scene.job().status is JobStatus.STARTING
    assert (scene.job().restarts, scene.job().strikes) == (1, 0)  # it has made progress since


def test_a_probe_that_never_comes_is_not_awaited_for_ever() -> None:
    scene = running(max_restarts=0)
    breaks(scene)
    scene.passes(PROBE_WAIT_S)
    decide(scene)
    assert scene.job().status is JobStatus.FAILED
    assert "was not probed within" in scene.job().reason


def test_without_a_free_gpu_a_job_waits_or_shrinks() -> None:
    scene = running(gpus=2)
    breaks(scene)
    probed(scene, 1, Finding.FAULTY)
    assert "out of use" in why_waiting(scene)["job-1"]
    scene = running(gpus=2, fewest=1)
    breaks(scene)
    assert given(scene) == {"GPU-0"}


@pytest.mark.parametrize("how", ["in a collective", "after an abort", "script", "aborted"])
def test_a_device_error_is_found_however_the_rank_ends(how: str) -> None:
    scene = running(**({"script": "python train.py"} if how == "script" else {}))
    parked = {"phase": WorkerPhase.PARKED, "parked_at": scene.wall_s}
    scene.change(0, parked_reason="connection closed by peer", **parked)
    if how == "in a collective":
        scene.change(1, parked_reason=f"all_reduce failed: {ECC}", **parked)
    elif how == "after an abort":
        scene.fails(1, ECC, collateral=True)
    elif how == "script":
        scene.change(1, program_end=ProgramEnd(exit_code=1, at=scene.wall_s, error=ECC), **parked)
    else:
        scene.dies(1, -signal.SIGABRT, last_lines=("terminate called", f"  what():  {ECC}"))
    failure = only(scene.step(), c.FailGeneration)
    assert (failure.cause.kind, failure.cause.rank) == (FailureKind.GPU, 1)
    assert len(failure.culprits) == 1  # its context is spoilt
    assert [gpu(scene, index).state for index in (0, 1)] == [GpuState.HEALTHY, GpuState.SUSPECT]


def test_an_error_of_the_program_leaves_its_gpu_alone() -> None:
    scene = running()
    breaks(scene, "RuntimeError: CUDA error: device-side assert triggered")
    assert gpu(scene, 1).is_usable
    assert scene.job().restarts == 1


def test_any_end_of_a_rank_on_a_quarantined_gpu_is_free() -> None:
    scene = running(max_restarts=0)
    scene.log.ok(ReportGpu(node="a", uuid="GPU-1", finding=Finding.LOST, reason="it is lost"))
    scene.dies(1, -signal.SIGSEGV)
    decide(scene)
    assert given(scene) == {"GPU-0", "GPU-2"}
    assert scene.job().restarts == 0


def test_the_gpu_of_a_newcomer_that_fails_is_suspect_too() -> None:
    scene = running()
    planned = {"planned": True, "joining": (1,), "gpus": ("GPU-0", "GPU-2")}
    scene.log.ok(form("job-1", 2, members("a", "a"), **planned), at=scene.wall_s)
    before = scene.reports["a"].workers
    scene.hears("a", before[0], scene.worker(1, worker=99))
    scene.fails(1, ECC)
    scene.hears("a", *before, scene.reports["a"].workers[1])
    assert names(scene.step()) == ["ReportGpu", "FormGeneration"]
    assert gpu(scene, 2).state is GpuState.SUSPECT
    assert not scene.job().incidents


@pytest.mark.parametrize("parks", [False, True])
def test_a_rank_that_fails_while_it_is_moved_off_its_gpu_is_not_waited_for(parks: bool) -> None:
    """Its replacement has the same number and node."""
    scene = running(max_restarts=0)
    scene.log.ok(ReportGpu(node="a", uuid="GPU-1", finding=Finding.FAULTY, reason="Xid 48"))
    assert only(scene.step(), c.FormGeneration).generation.planned
    if parks:
        scene.change(1, phase=WorkerPhase.PARKED, parked_at=scene.wall_s, parked_reason=ECC)
    else:
        scene.fails(1, ECC)
    newcomer = scene.worker(1, worker=99, phase=WorkerPhase.CONNECTING)
    scene.hears("a", *scene.reports["a"].workers, newcomer)
    failure = only(scene.step(), c.FailGeneration)
    assert [one.index for one in failure.cause.gpus] == [1]
    assert Culprit("a", 99) not in failure.culprits


def parks(scene: Scene, rank: int, reason: str) -> None:
    scene.change(rank, phase=WorkerPhase.PARKED, parked_reason=reason, parked_at=scene.wall_s)


def test_a_failed_link_between_gpus_kills_no_worker() -> None:
    scene = running()
    for rank in (0, 1):
        parks(scene, rank, "the link between the GPUs of generation 1 failed: COMM_ERROR")
    for _ in range(6):
        scene.step(after_s=1.0)
    (incident,) = scene.job().incidents
    assert (incident.cause.rank, incident.culprits) == (None, ())


def test_a_device_error_that_is_reported_late_is_still_the_cause() -> None:
    scene = running()
    parks(scene, 0, "barrier of generation 1 failed: [Errno 32] Broken pipe")
    decide(scene)
    breaks(scene)
    (incident,) = scene.job().incidents
    assert (incident.cause.rank, len(incident.culprits)) == (1, 1)
