"""A run that may last only so long saves its state and ends, whatever happens meanwhile."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from distroml.model import Event, Job, JobStatus
from distroml.model import commands as c
from distroml.model.reports import WorkerPhase
from distroml.runtime.coordinator.monitoring.facts import Now
from distroml.runtime.coordinator.monitoring.run_clocks import RunClocks
from distroml.spec import Checkpointing
from tests.builders import Log, checkpoint, form, members, node, submit
from tests.runtime.coordinator.scenes import Scene, names, reasons

LIMIT_S = 60
NO_CHECKPOINTS = Checkpointing(enabled=False)


def limited(**fields: Any) -> Scene:
    """A run whose time is over, as the log has it."""
    scene = Scene("a", "b").running("a", "b", time_limit_s=LIMIT_S, **fields)
    assert scene.turn(after_s=50.0) == []
    assert names(scene.step(after_s=10.0)) == ["LimitRun"]
    assert scene.turn() == [], "it is told once"
    return scene


def ends(scene: Scene, **fields: Any) -> Job:
    for rank in (0, 1):
        scene.finish(rank, stopped=True, **fields)
    scene.step()
    return scene.job()


def test_the_ranks_save_their_state_and_the_job_is_completed() -> None:
    scene = limited(checkpointing=NO_CHECKPOINTS)
    assert scene.job().status is JobStatus.RUNNING
    assert scene.job().reason == (
        "the time limit of 60 s was reached at step 10 of 100; it saves its state and ends"
    )
    job = ends(scene, step=11)
    assert (job.status, job.outcome) == (JobStatus.COMPLETED, "COMPLETED")
    assert job.reason == "the time limit of 60 s was reached at step 11 of 100; checkpoints are off"
    assert job.result is not None
    assert job.result.step == 11


def test_a_run_that_trained_nothing_in_its_time_has_failed() -> None:
    job = ends(limited(checkpointing=NO_CHECKPOINTS), step=0)
    assert (job.status, job.outcome) == (JobStatus.FAILED, "FAILED")
    assert job.reason == "the time limit of 60 s was reached at step 0 of 100; checkpoints are off"


def test_a_run_that_has_just_done_its_last_step_is_completed_like_any_other() -> None:
    scene = limited(checkpointing=NO_CHECKPOINTS)
    scene.finish(0)
    scene.finish(1)
    assert reasons(scene.step()) == ["2 workers finished at step 100 with the same state"]


def test_a_failure_while_it_saves_is_recovered_from_and_the_next_generation_ends_at_once() -> None:
    scene = limited(checkpointing=NO_CHECKPOINTS)
    scene.dies(1)
    assert names(scene.step()) == ["FailGeneration"]
    scene.hears("a")
    scene.hears("b")
    for _ in range(2):
        if scene.job().status is JobStatus.RECOVERING:
            scene.step()
    assert scene.job().status is JobStatus.STARTING
    scene.train(step=10)
    assert ends(scene, step=10).status is JobStatus.RUNNING
    scene.step()
    assert scene.job().status is JobStatus.COMPLETED


def test_the_time_may_be_over_while_it_starts() -> None:
    scene = Scene("a", "b").starting("a", "b", time_limit_s=LIMIT_S)
    scene.train(step=0, phase=WorkerPhase.CONNECTING)
    assert names(scene.step(after_s=61.0)) == ["LimitRun"]
    assert scene.job().status is JobStatus.STARTING


def test_a_run_without_slots_does_not_go_on_for_ever() -> None:
    scene = Scene("a", "b", slots=1).running("a", "b", time_limit_s=LIMIT_S)
    scene.log.ok(c.CommitCheckpoint(job_id="job-1", generation=1, checkpoint=checkpoint(8, 1)))
    scene.lose("b")
    scene.step()
    scene.step(after_s=50.0)
    assert scene.job().status is JobStatus.RECOVERING
    assert names(scene.step(after_s=11.0)) == ["LimitRun"]
    assert scene.step(after_s=5.0) == []
    scene.step(after_s=6.0)
    job = scene.job()
    assert job.status is JobStatus.FAILED
    assert job.reason.startswith(
        "the time limit of 60 s was reached at step 10 of 100, and its state could not be saved because it was "
        "recovering from a failure: "
    )
    assert job.reason.endswith("; its checkpoint of step 8 is kept")


def test_ranks_that_never_end_are_not_waited_for_for_ever() -> None:
    scene = limited()
    scene.settings = replace(scene.settings, stop_deadline_s=30.0)
    assert scene.turn(after_s=20.0) == []
    scene.step(after_s=11.0)
    assert scene.job().status is JobStatus.FAILED
    assert "its workers did not end within 31 s" in scene.job().reason


def test_a_digest_is_waited_for_while_it_advances() -> None:
    scene = limited()
    for blocks in range(1, 10):
        scene.change(0, phase=WorkerPhase.FINISHING, signs_of_life=blocks)
        assert scene.turn(after_s=200.0) == []
    scene.step(after_s=301.0)
    assert "its workers did not end" in scene.job().reason


def test_a_request_to_stop_comes_before_the_limit() -> None:
    scene = limited(checkpointing=NO_CHECKPOINTS)
    scene.log.ok(c.StopJob(job_id="job-1", reason="stop"), at=scene.wall_s)
    assert ends(scene, step=11).outcome == "STOPPED"


def test_a_run_that_is_stopped_while_it_recovers_saves_what_its_survivors_have() -> None:
    scene = Scene("a", "b").running("a", "b", checkpointing=NO_CHECKPOINTS)
    scene.dies(1)
    scene.step()
    scene.log.ok(c.StopRecovering(job_id="job-1", reason="stops"), at=scene.wall_s)
    scene.hears("a")
    scene.hears("b")
    scene.step()
    scene.train(step=10)
    scene.step()
    assert scene.job().status is JobStatus.RUNNING
    job = ends(scene, step=10)
    assert (job.status, job.outcome) == (JobStatus.CANCELLED, "STOPPED")
    assert job.result is not None


def test_a_run_that_is_stopped_and_cannot_recover_ends_with_the_checkpoint_that_it_has() -> None:
    scene = Scene("a", "b", slots=1).running("a", "b")
    scene.log.ok(c.CommitCheckpoint(job_id="job-1", generation=1, checkpoint=checkpoint(8, 1)))
    scene.lose("b")
    scene.step()
    scene.log.ok(c.StopRecovering(job_id="job-1", reason="stops"), at=scene.wall_s)
    assert scene.step(after_s=9.0) == []
    scene.step(after_s=11.0)
    assert (scene.job().status, scene.job().outcome) == (JobStatus.CANCELLED, "STOPPED")
    assert scene.job().reason.endswith("; its checkpoint of step 8 is kept")


# --- clocks ---


def started() -> tuple[Job, tuple[Event, ...]]:
    log = Log()
    log.ok(node("a"), at=1000.0)
    log.ok(submit(time_limit_s=LIMIT_S), at=1000.0)
    events = log.ok(form("job-1", 1, members("a", "a")), at=1000.0).events
    return log.job(), events


def test_a_node_that_saw_the_start_needs_no_clock() -> None:
    job, events = started()
    clocks = RunClocks()
    clocks.note(events, now_s=5.0)
    an_hour_off = Now(1000.0 + 3600.0, 25.0)
    assert clocks.began_s(job, an_hour_off) == 5.0


def test_a_node_that_came_later_believes_the_clocks_once() -> None:
    job, _ = started()
    clocks = RunClocks()
    assert clocks.began_s(job, Now(1020.0, 100.0)) == 80.0
    assert clocks.began_s(job, Now(99_999.0, 110.0)) == 80.0, "the clock was set"
    assert RunClocks().began_s(job, Now(900.0, 100.0)) == 100.0, "it cannot begin in the future"


def test_what_has_ended_is_forgotten() -> None:
    job, events = started()
    clocks = RunClocks()
    clocks.note(events, now_s=5.0)
    over = Event(index=9, at=0.0, type="state", job_id="job-1", data={"status": "FAILED"})
    clocks.note((over,), now_s=6.0)
    assert clocks.began_s(job, Now(1020.0, 100.0)) == 80.0
