"""What the leader does about a node whose host goes at a deadline."""

from __future__ import annotations

from distroml.model import FailureKind, NodeStatus
from distroml.model import commands as c
from tests.runtime.coordinator.scenes import Scene, names, only


def tells(scene: Scene, notice_s: float | None, *, draining: bool = False) -> None:
    scene.hears("b", *scene.reports["b"].workers, draining=draining, notice_s=notice_s)


def test_a_run_with_nowhere_to_go_saves_once_all_know_the_deadline_and_ends_at_it() -> None:
    scene = Scene("b").running("b")
    drain = c.SetNodeStatus(
        name="b",
        incarnation=1,
        status=NodeStatus.DRAINING,
        reason="asked",
        drained=True,
        deadline=1.0,
    )
    scene.log.ok(drain, at=scene.wall_s)
    assert scene.turn() == []
    tells(scene, 120.0)
    assert names(scene.step()) == ["VacateGeneration"]
    tells(scene, 0.1)
    assert scene.turn() == []
    tells(scene, 0.0)
    failed = only(scene.step(), c.FailGeneration)
    assert (failed.cause.kind, "past its deadline" in failed.reason) == (
        FailureKind.NODE_LEFT,
        True,
    )
    assert "FormGeneration" not in names(scene.step(after_s=1.0))
    assert scene.job().restarts == 0


def test_a_node_whose_notice_is_withdrawn_has_work_again() -> None:
    scene = Scene("a", "b").running("a")
    scene.hears("b", draining=True, notice_s=120.0)
    assert only(scene.step(), c.SetNodeStatus).status is NodeStatus.DRAINING
    scene.hears("b")
    assert only(scene.step(), c.SetNodeStatus).status is NodeStatus.ALIVE


def test_a_run_that_is_stopping_may_finish_within_the_notice() -> None:
    scene = Scene("b").running("b")
    scene.log.ok(c.StopJob(job_id=scene.job().job_id, reason="asked"), at=scene.wall_s)
    tells(scene, 120.0, draining=True)
    assert names(scene.step()) == ["SetNodeStatus"]
