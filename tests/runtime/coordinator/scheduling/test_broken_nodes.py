"""A node that cannot write takes part in no new generation; what trains there goes on."""

from __future__ import annotations

import pytest

from distroml.model import FailureKind, JobStatus
from distroml.model import commands as c
from distroml.model.reports import INSTALLED_OVER, WorkerFailure, WorkerPhase
from tests.builders import drain
from tests.runtime.coordinator.gpu_scenes import GpuScene
from tests.runtime.coordinator.scenes import Scene, only, reasons, why_waiting

WHY = "the disk of /data is full"


def test_a_job_waits_until_it_is_mended_and_says_so() -> None:
    scene = Scene("a", "b").submitted(workers=4)
    scene.hears("b", broken=WHY)
    assert scene.turn() == []
    assert WHY in why_waiting(scene)["job-1"]
    scene.hears("b")
    assert reasons(scene.turn()) == ["generation 1: 4 workers on a(2), b(2)"]


@pytest.mark.parametrize("phase", [None, WorkerPhase.RESTORING])
def test_starting_ranks_go_elsewhere_and_lose_no_restart(phase: WorkerPhase | None) -> None:
    scene = Scene("a", "b").submitted(workers=1, max_restarts=0)
    (first,) = only(scene.step(), c.FormGeneration).generation.members
    scene.hears(first.node, *([scene.worker(0, phase=phase)] if phase else []), broken=WHY)
    failed = only(scene.step(), c.FailGeneration)
    assert failed.cause.kind is FailureKind.NODE_LEFT
    assert WHY in failed.reason
    (second,) = only(scene.step(), c.FormGeneration).generation.members
    assert second.node != first.node
    assert scene.job().strikes == 0


def test_ranks_that_train_stay_and_their_failure_is_the_jobs() -> None:
    """Or a job that fills disks would go from node to node without end."""
    scene = Scene("a", "b").running("a")
    scene.hears("a", scene.worker(0, step=11), broken=WHY)
    assert scene.step() == []
    assert scene.job().status is JobStatus.RUNNING
    scene.dies(0, exit_code=1)
    assert only(scene.step(5), c.FailGeneration).cause.kind is FailureKind.EXIT


def test_a_failure_after_an_installation_is_neither_the_jobs_nor_the_hosts() -> None:
    scene = Scene("a").submitted(workers=1, max_restarts=0)
    only(scene.step(), c.FormGeneration)
    error = "InvalidSpec: the entrypoint cannot be imported"
    failure = WorkerFailure(kind=FailureKind.ERROR, error=error, traceback=error, at=0.0)
    failed = scene.worker(0, phase=WorkerPhase.FAILED, failure=failure)
    scene.hears("a", failed, broken=INSTALLED_OVER)
    assert only(scene.step(), c.FailGeneration).cause.kind is FailureKind.NODE_LEFT
    assert (scene.job().strikes, scene.job().ruled_out) == (0, ())
    scene.hears("a", broken=INSTALLED_OVER)
    assert scene.step() == []
    scene.hears("a")
    only(scene.step(), c.FormGeneration)


def test_a_job_shrinks_to_a_rank_that_trains_on_a_broken_node() -> None:
    scene = GpuScene(slots=1, a=None, b=None).queue("j", workers=2, gpus=0, min_workers=1).settle()
    assert [one.node for one in scene.job("j").generation.members] == ["a", "b"]
    scene.reported["b"] = {"broken": "its disk is full"}
    scene.log.ok(drain("a"))
    scene.advance()
    assert [(one.rank, one.node) for one in scene.job("j").generation.members] == [(0, "b")]
