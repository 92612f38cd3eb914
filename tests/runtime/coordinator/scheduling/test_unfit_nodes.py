"""Nodes on which no worker can start get no ranks, whichever version leads, and cost no job a restart."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distroml.model import FailureKind, JobStatus
from distroml.model import commands as c
from distroml.model.levels import Feature
from distroml.model.nodes.inventory import SCRIPTS_ONLY, Inventory
from distroml.runtime.coordinator.monitoring.worker_versions import for_others, unreserved
from distroml.runtime.coordinator.scheduling.occupancy import leftover_workers
from tests.runtime.coordinator.scenes import Scene, only, reasons, why_waiting

WHY = "torch is not installed: pip install . in DistroML's repository"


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


def _lacks_torch(scene: Scene, node: str, why: str = WHY) -> None:
    scene.hears(node, unfit_for_adapters=why, inventory=Inventory().with_fitness(why))


@pytest.mark.parametrize(
    ("script", "lacking", "why", "starts"),
    [
        (None, "a", WHY, False),
        (None, "a", SCRIPTS_ONLY, False),
        ("python train.py", "a", WHY, False),
        ("python train.py", "ab", WHY, True),
        ("python train.py", "a", SCRIPTS_ONLY, True),
        ("/opt/env/bin/python train.py", "a", WHY, True),
    ],
)
def test_nodes_without_torch_get_the_jobs_that_can_do_without(
    script: str | None, lacking: str, why: str, starts: bool
) -> None:
    scene = Scene("a", "b").submitted(workers=4, script=script)
    for node in lacking:
        _lacks_torch(scene, node, why)
    assert bool(scene.turn()) == starts
    assert starts or "no usable torch on a" in why_waiting(scene)["job-1"]


def test_a_script_avoids_a_broken_torch_while_other_nodes_still_load_theirs() -> None:
    scene = Scene("a", "b").submitted(workers=2, script="python train.py")
    _lacks_torch(scene, "a")
    scene.hears("b", ready=False)
    formed = only(scene.step(), c.FormGeneration).generation
    assert {member.node for member in formed.members} == {"b"}


def test_an_adapter_that_was_sent_to_a_node_without_torch_loses_no_restart() -> None:
    scene = Scene("a", "b", "c").submitted(workers=4, max_restarts=0)
    scene.step()
    _lacks_torch(scene, "b")
    assert f"node b cannot run adapters ({WHY})" in only(scene.step(), c.FailGeneration).reason
    formed = only(scene.step(), c.FormGeneration).generation
    assert {member.node for member in formed.members} == {"a", "c"}
    assert scene.job().strikes == 0


def test_only_older_leaders_take_a_node_without_torch_for_unfit() -> None:
    report = replace(Scene("a").reports["a"], unfit_for_adapters=WHY)
    told = for_others(report, upgrading=False, level=Feature.NODES_WITHOUT_TORCH - 1)
    assert WHY in told.unfit
    assert unreserved(told) == for_others(report, upgrading=False) == report
