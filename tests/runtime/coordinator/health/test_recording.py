"""Reported anomalies reach the log before what depends on them, whatever else happens to the job."""

from __future__ import annotations

from distroml.model import FailureKind, JobStatus
from distroml.model import commands as c
from distroml.model.commands.pausing import PauseJob
from distroml.model.jobs.health import Anomaly, Remedy
from distroml.model.reports import WorkerPhase
from distroml.spec import Checkpointing
from tests.builders import commit
from tests.consensus.handlers.test_anomalies import anomaly
from tests.runtime.coordinator.scenes import Scene, names, only


def training(**fields) -> Scene:
    scene = Scene("a", "b").running("a", "a", "b", **fields)
    scene.train(step=35)
    return scene


def finds(scene: Scene, *found: Anomaly, ranks=(0, 1, 2)) -> None:
    for rank in ranks:
        scene.change(rank, anomalies=found)
        if found[-1].remedy.ends_generation:
            scene.change(rank, phase=WorkerPhase.PARKED, has_state=True)


def test_all_ranks_report_one_incident_and_a_new_leader_adds_none() -> None:
    scene = training()
    finds(scene, anomaly(30), anomaly(31))
    lost_leader = scene.turn()
    assert names(lost_leader) == ["RecordAnomaly"] * 2
    scene.apply(lost_leader[:1])
    scene.facts = None
    assert names(scene.step()) == ["RecordAnomaly"]
    scene.apply(lost_leader)
    assert (scene.turn(), scene.job().incident_count) == ([], 2)


def test_anomaly_in_the_last_step_is_recorded_before_the_job_finishes() -> None:
    scene = training(checkpointing=Checkpointing(enabled=False))
    finds(scene, anomaly(100))
    for rank in range(3):
        scene.finish(rank)
    assert names(scene.step()) == ["RecordAnomaly", "FinishRun"]
    assert scene.job().reason.endswith("same state; it had anomalies (1 corrupt_state)")


def test_a_rollback_beside_a_crash_takes_no_state_from_survivors_and_commits_nothing() -> None:
    scene = training()
    scene.log.ok(commit(10))
    scene.log.ok(commit(20))
    for rank in range(3):
        scene.saves(rank, 30)
    finds(scene, anomaly(35, Remedy.ROLL_BACK, trusted_step=10), ranks=[2])
    scene.dies(2)
    scene.writing.add(("job-1", 1, 30))
    assert names(scene.step()) == ["RecordAnomaly"]
    decisions = scene.step()
    assert names(decisions) == ["FormGeneration"]
    formed = scene.job().generation
    assert (formed.resume_step, formed.checkpoint_step, formed.joining) == (10, 10, (2,))
    assert formed.reason.endswith("from the checkpoint of step 10")


def test_a_pause_does_not_save_the_damaged_state() -> None:
    scene = training()
    scene.log.ok(commit(10))
    scene.log.ok(PauseJob(job_id="job-1"))
    finds(scene, anomaly(35, Remedy.ROLL_BACK, trusted_step=10))
    assert names(scene.step() + scene.step()) == ["RecordAnomaly", "ReleaseSlots"]
    assert (scene.job().status, scene.job().release.step) == (JobStatus.PAUSED, 10)


def test_a_restart_replaces_the_suspects_and_keeps_the_steps() -> None:
    scene = training(max_restarts=0)
    finds(scene, anomaly(35, Remedy.RESTART, 1))
    scene.step()
    scene.dies(1)  # its agent has ended it
    formed = only(scene.step(), c.FormGeneration).generation
    assert (formed.resume_step, formed.joining) == (35, (1,))
    assert scene.job().is_culprit("a", 2)


def test_a_checkpoint_waits_only_for_skips_that_it_has_left_out() -> None:
    scene = training()
    for rank in range(3):
        scene.saves(rank, 30)
    finds(scene, anomaly(29, kind=FailureKind.SPIKE, skips=((29, 29),)))
    assert "WriteManifest" not in names(scene.step())
    finds(scene, anomaly(31, kind=FailureKind.SPIKE, skips=((31, 31),)))
    assert "WriteManifest" in names(scene.step())
