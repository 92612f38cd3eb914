"""Nodes on which no worker can start get no ranks, whichever version leads, and cost no job a restart."""

from __future__ import annotations

from msgspec.structs import replace

from distroml.model import FailureKind, JobStatus
from distroml.model import commands as c
from distroml.runtime.coordinator.monitoring.worker_versions import for_others, unreserved
from distroml.runtime.coordinator.scheduling.occupancy import leftover_workers
from tests.runtime.coordinator.scenes import Scene, only, reasons, why_waiting

WHY = "torch is not installed: pip install distroml"


def test_ranks_go_where_workers_can_start() -> None:
    scene = Scene("a", "b").submitted(workers=2)
    scene.hears("a", unfit=WHY, ready=False)
    assert reasons(scene.turn()) == ["generation 1: 2 workers on b(2)"]


def test_a_job_waits_until_the_node_is_mended_and_says_so() -> None:
    scene = Scene("a", "b").submitted(workers=4)
    scene.hears("b", unfit=WHY, ready=False)
    assert scene.turn() == []
    assert why_waiting(scene)["job-1"] == (
        f"needs 4 slots; 2 of 2 are free on a; b cannot start workers ({WHY})"
    )
    scene.hears("b")
    assert reasons(scene.turn()) == ["generation 1: 4 workers on a(2), b(2)"]


def test_a_job_that_was_sent_there_first_goes_elsewhere_and_loses_no_restart() -> None:
    scene = Scene("a", "b", "c").submitted(workers=4, max_restarts=0)
    formed = only(scene.step(), c.FormGeneration).generation
    assert {member.node for member in formed.members} == {"a", "b", "c"}
    scene.hears("b", unfit=WHY, ready=False)
    failed = only(scene.step(), c.FailGeneration)
    assert failed.cause.kind is FailureKind.NODE_LEFT
    assert f"node b cannot start workers ({WHY})" in failed.reason
    assert scene.job().status is JobStatus.RECOVERING
    formed = only(scene.step(), c.FormGeneration).generation
    assert {member.node for member in formed.members} == {"a", "c"}
    assert scene.job().strikes == 0


def test_leaders_that_do_not_know_of_it_see_no_free_slot() -> None:
    scene = Scene("a")
    unfit = replace(scene.reports["a"], unfit=WHY)
    for upgrading in (False, True):
        told = for_others(unfit, upgrading=upgrading)
        assert leftover_workers(told, {}, {}) == unfit.slots
        assert unreserved(told) == unfit
