"""All ranks of a job with ``one_node`` share a node, whatever happens to it and to the others."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model import commands as c
from distroml.model.commands.pausing import PreemptRun, ReleaseSlots
from distroml.runtime.coordinator.scheduling.demand import demand_of
from distroml.runtime.coordinator.scheduling.queue_window import queue_window
from distroml.spec import Resources
from tests.builders import drain, form, members, node
from tests.consensus.handlers.test_projects import create
from tests.runtime.coordinator.scenes import Scene, names, only, why_waiting

SCRIPT = "python train.py"
BOTH_KINDS = pytest.mark.parametrize("script", [SCRIPT, None])


def cluster(**slots: int) -> Scene:
    scene = Scene()
    for name, count in slots.items():
        add(scene, name, count)
    return scene


def add(scene: Scene, name: str, slots: int) -> None:
    scene.log.ok(node(name, slots=slots), at=scene.wall_s)
    scene.hears(name)


def together(workers: int, script: str | None = SCRIPT, **more: Any) -> dict[str, Any]:
    return {"script": script, "resources": Resources(workers=workers, one_node=True, **more)}


def occupy(scene: Scene, job_id: str, *where: str, **fields: Any) -> None:
    scene.submitted(job_id, workers=len(where), **fields)
    scene.log.ok(form(job_id, 1, members(*where)), at=scene.wall_s)


def nodes_of(scene: Scene, job_id: str = "job-1") -> str:
    generation = scene.job(job_id).generation
    return "".join(one.node for one in generation.members) if generation else ""


@BOTH_KINDS
def test_one_node_job_keeps_its_queue_position_until_a_node_has_room(script: str | None) -> None:
    scene = cluster(a=2, b=2)
    occupy(scene, "other", "a", "b")
    scene.submitted(**together(2, script)).submitted("small", workers=1)
    assert scene.step() == []
    told = why_waiting(scene)["job-1"]
    assert told.startswith("needs 2 slots on one node; 2 of 4 are free: 1 on a, 1 on b; to allow")
    add(scene, "c", 2)
    scene.step()
    assert nodes_of(scene) == "cc"


def test_oversized_one_node_job_reports_why_and_blocks_no_other() -> None:
    scene = cluster(a=2, b=2).submitted(**together(3)).submitted("job-2", **together(3))
    scene.submitted("small", workers=1)
    assert "small" in queue_window(scene.log.state, window=2).jobs
    assert demand_of(scene.log.state, 100, node_slots=2).slots == 1
    assert only(scene.step(), c.FormGeneration).job_id == "small"
    assert "the largest node has 2, so other jobs go first" in why_waiting(scene)["job-1"]


def test_the_log_refuses_a_generation_on_two_nodes() -> None:
    scene = cluster(a=2, b=2).submitted(**together(2))
    assert "must be on one node" in scene.log(form("job-1", 1, members("a", "b"))).outcome.detail


@BOTH_KINDS
@pytest.mark.parametrize(("fewest", "then"), [(None, None), (1, "bb")])
def test_after_the_loss_of_its_node_it_waits_or_shrinks(
    script: str | None, fewest: int | None, then: str | None
) -> None:
    scene = cluster(a=3, b=2, c=1).running(*"aaa", **together(3, script, min_workers=fewest))
    scene.lose("a")
    for _ in range(3):
        scene.step(after_s=20.0)
    if then:
        assert nodes_of(scene) == then
    else:
        assert why_waiting(scene)["job-1"].startswith("needs 3 slots on one node")


@pytest.mark.parametrize(("ends", "then"), [(True, "aa"), (False, "bb")])
def test_survivors_are_not_left_for_a_slot_that_is_about_to_be_free(ends: bool, then: str) -> None:
    scene = cluster(a=2, b=4).running(*"aa", **together(2, None))
    scene.change(1, stopped_s=5.0)
    assert names(scene.step()) == ["FailGeneration"]
    assert scene.step(after_s=1.0) == []
    if ends:
        scene.dies(1)
    scene.step(after_s=0.1 if ends else scene.settings.settle_s)
    assert nodes_of(scene) == then


def test_one_node_job_grows_and_has_spares_only_on_its_node() -> None:
    scene = cluster(a=3, b=2).submitted(**together(2, None, spares=2))
    assert [one.node for one in only(scene.step(), c.FormGeneration).generation.spares] == ["a"]
    scene = cluster(a=3, b=2).submitted(**together(4, None, min_workers=1, spares=1))
    scene.log.ok(form("job-1", 1, members("a", "a")), at=scene.wall_s)
    scene.train()
    scene.step()
    scene.step(after_s=scene.settings.grow_pause_s)
    assert nodes_of(scene) == "aaa"
    scene.train()
    assert names(scene.step()) == ["MarkRunning"]
    assert scene.step(after_s=100.0) == []


@BOTH_KINDS
def test_one_node_job_leaves_a_drained_node_once_another_has_room(script: str | None) -> None:
    scene = cluster(a=2, b=1, c=1).running(*"aa", **together(2, script))
    scene.log.ok(drain("a"), at=scene.wall_s)
    assert scene.step() == []
    add(scene, "d", 2)
    assert names(scene.step()) == ["VacateGeneration"]


def test_one_node_job_preempts_the_lowest_jobs_of_a_single_node() -> None:
    scene = cluster(a=2, b=2, c=2)
    scene.log.ok(create("lab", preemption={"by_priority": True, "min_run_s": 0}))
    occupy(scene, "middle", "a", "a", priority=1, project="lab")
    occupy(scene, "high", "c", priority=9, project="lab")
    for job_id, where in (("low-1", "b"), ("low-2", "b"), ("low-3", "c")):
        occupy(scene, job_id, where, project="lab")
    scene.submitted(**together(2), priority=5, project="lab")
    victims = [one.action.job_id for one in scene.step() if isinstance(one.action, PreemptRun)]
    assert victims == ["low-1", "low-2"]
    for job_id in victims:  # the slot that is free first goes to nobody else
        assert not {"PreemptRun", "FormGeneration"} & set(names(scene.turn()))
        scene.log.ok(ReleaseSlots(job_id=job_id, generation=1, step=0, ran_s=1.0, kept=""))
        scene.hears("b")
    scene.step()
    assert nodes_of(scene) == "bb"
