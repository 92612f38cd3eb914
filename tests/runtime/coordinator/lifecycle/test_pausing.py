"""A pause in each status of a job, and what may come between the request and the release of its slots."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model import JobStatus
from distroml.model import commands as c
from distroml.model.commands.pausing import PauseJob, ReleaseSlots, ResumeJob
from distroml.model.reports import WorkerPhase
from distroml.runtime.coordinator.decisions import WriteManifest
from distroml.runtime.coordinator.monitoring.facts import Now
from distroml.runtime.coordinator.monitoring.log_clock import is_measured
from distroml.runtime.coordinator.monitoring.run_clocks import RunClocks
from distroml.runtime.coordinator.scheduling.queue_window import relevant_state
from tests.runtime.coordinator.scenes import Scene, commit, names, only, recovering

PAUSE, RESUME = PauseJob(job_id="job-1"), ResumeJob(job_id="job-1")


def pausing(**fields: Any) -> Scene:
    scene = Scene("a", "b", slots=1).running("a", "b", **fields)
    scene.log.ok(PAUSE)
    return scene


def saved(scene: Scene) -> Scene:
    """The ranks save step 17 and end, and their agents forget them."""
    assert scene.job().generation.vacated
    for rank in (0, 1):
        scene.saves(rank, 17)
        scene.finish(rank, step=17, stopped=True, checkpoint_step=17)
    decisions = scene.step()
    assert "ReleaseSlots" not in names(decisions), "the checkpoint is not committed yet"
    commit(scene, only(decisions, WriteManifest))
    scene.step()
    for name in scene.reports:
        scene.hears(name)
    return scene


def test_a_paused_job_holds_no_slots_and_keeps_its_place() -> None:
    scene = saved(pausing())
    assert scene.job().reason == "paused on request; step 17 is saved"
    assert (scene.log.state.slots_used(), scene.turn()) == ({}, [])
    assert relevant_state(scene.log.state, scene.log.state.index).jobs == {}
    scene.submitted("later", workers=2).log.ok(RESUME)
    formed = only(scene.step(), c.FormGeneration)
    assert (formed.job_id, formed.generation.checkpoint_step) == ("job-1", 17)
    assert (scene.job().incidents, scene.job().restarts) == ((), 0)


def test_a_resume_that_comes_too_late_for_the_ranks_is_no_incident() -> None:
    scene = pausing()
    scene.log.ok(RESUME)
    assert only(saved(scene).step(), c.FormGeneration).generation.resume_step == 17
    assert scene.job().incidents == ()


def test_a_job_that_has_not_trained_pauses_at_once() -> None:
    scene = Scene("a").starting("a")
    scene.train(step=0, phase=WorkerPhase.CONNECTING)
    scene.log.ok(PAUSE)
    assert names(scene.step()) == ["ReleaseSlots"]


def test_a_release_is_refused_after_a_resume_or_for_another_generation() -> None:
    scene = recovering(pausing())
    release = only(scene.turn(), ReleaseSlots)
    scene.log.ok(RESUME)
    assert scene.log(release).outcome.error == "wrong-status"
    scene.step(after_s=1.0)
    scene.log.ok(PAUSE)
    assert scene.log(release).outcome.error == "stale-generation"


def test_after_a_failure_the_steps_of_the_survivors_are_saved() -> None:
    scene = pausing()
    scene.dies(0)
    assert names(scene.step() + scene.step()) == ["FailGeneration", "FormGeneration"]
    assert scene.turn() == []
    scene.train()
    assert names(scene.step()) == ["MarkRunning"]
    assert saved(scene).job().status is JobStatus.PAUSED


def test_a_recovery_without_slots_is_given_up_and_the_pause_is_no_part_of_it() -> None:
    scene = pausing()
    scene.lose("b")
    scene.step()
    assert scene.step() == []
    assert "got no slots" in only(scene.step(after_s=11.0), ReleaseSlots).kept
    assert not is_measured(scene.job())
    scene.log.ok(RESUME)
    for name in "ab":
        scene.hears(name)
    assert "FormGeneration" in names(scene.step(after_s=3600.0))
    assert scene.job().incidents[-1].formed_at is None


def test_a_checkpoint_that_cannot_be_written_is_named() -> None:
    scene = pausing()
    scene.change(0, abandoned=((17, "No space left on device"),))
    for rank in (0, 1):
        scene.finish(rank, step=17, stopped=True)
    scene.step()
    assert scene.job().reason.endswith("No space left on device; it has no checkpoint")


def test_the_time_limit_stands_still_during_a_pause() -> None:
    scene = pausing(time_limit_s=100)
    scene.passes(60.0)
    assert saved(scene).turn(after_s=3600.0) == []
    scene.log.ok(RESUME)
    scene.step()
    assert "LimitRun" not in names(scene.turn(after_s=39.0))
    assert "LimitRun" in names(scene.turn(after_s=1.0))


def test_a_node_times_a_resumed_run_anew_even_if_it_missed_the_pause() -> None:
    scene, present, absent = pausing(), RunClocks(), RunClocks()
    absent.began_s(scene.job(), Now(scene.wall_s, 1.0))
    saved(scene).log.ok(RESUME)
    scene.step(after_s=3600.0)
    for applied in scene.log.applied:
        present.note(applied.events, now_s=applied.state.index)
    assert present.began_s(scene.job(), Now(0.0, 9000.0)) == scene.log.state.index
    assert absent.began_s(scene.job(), Now(scene.wall_s, 9000.0)) == 9000.0


@pytest.mark.parametrize(("kind", "outcome"), [(c.StopJob, "STOPPED"), (c.CancelJob, "CANCELLED")])
def test_a_paused_job_ends_at_once_with_its_checkpoint(kind: Any, outcome: str) -> None:
    scene = saved(pausing())
    scene.log.ok(kind(job_id="job-1", reason="asked"))
    assert (scene.job().outcome, scene.job().newest_checkpoint().step) == (outcome, 17)
    assert scene.log(RESUME).outcome.error == "conflict"


def test_a_stop_comes_before_a_pause() -> None:
    scene = pausing()
    scene.log.ok(c.StopJob(job_id="job-1", reason="asked"))
    assert scene.log(PAUSE).outcome.error == "conflict"
    assert saved(scene).job().outcome == "STOPPED"
