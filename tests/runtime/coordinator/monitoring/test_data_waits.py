"""A wait for a dataset is no hang and no late start; a dataset that is wrong ends its job."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.model import FailureKind, JobStatus
from distroml.model import commands as c
from distroml.model.reports import WorkerPhase
from tests.runtime.coordinator.monitoring.test_hang import timing
from tests.runtime.coordinator.scenes import Scene, only

CHANGED = "DatasetChanged: 'logs/timeout-3.jsonl' in s3://bucket/wiki is not what was registered"
OF_A_LOADER = "DatasetChanged: Caught DatasetChanged in DataLoader worker process 0."


def waits_for_half_an_hour(scene: Scene, rank: int) -> None:
    for minute in range(1, 31):
        scene.change(rank, data_waiting_s=60.0 * minute)
        assert scene.turn(after_s=60.0) == []
    scene.change(rank, data_waiting_s=0.0)


@pytest.mark.parametrize(
    ("fields", "deadline_s"), [({}, 10.0), ({"script": "python train.py"}, 30.0)], ids=str
)
def test_the_time_to_a_hang_counts_from_the_end_of_a_wait(
    fields: dict[str, Any], deadline_s: float
) -> None:
    scene = Scene("a", "b").running("a", "b", **fields)
    scene.train(timing=timing(0.1), program_pid=7 if fields else None)
    waits_for_half_an_hour(scene, 1)
    assert scene.turn(after_s=deadline_s - 1) == []
    assert only(scene.turn(after_s=2.0), c.FailGeneration).cause.kind is FailureKind.HANG


def test_start_timeout_excludes_data_waits() -> None:
    scene = Scene("a", "b").starting("a", "b")
    scene.train(phase=WorkerPhase.CONNECTING)
    waits_for_half_an_hour(scene, 0)
    assert scene.turn(after_s=119.0) == []
    assert only(scene.turn(after_s=2.0), c.FailGeneration).cause.kind is FailureKind.START_TIMEOUT


def test_a_worker_that_fell_silent_while_it_waited_hangs() -> None:
    scene = Scene("a", "b").running("a", "b")
    scene.train(timing=timing(0.1))
    scene.change(1, data_waiting_s=5.0, silent_s=11.0)
    assert only(scene.turn(after_s=11.0), c.FailGeneration).cause.rank == 1


def test_the_step_in_which_others_waited_for_that_rank_does_not_raise_the_deadline() -> None:
    scene = Scene("a", "b").running("a", "b")
    scene.train(timing=replace(timing(300.0), data_wait_s=0.0))
    scene.change(1, timing=replace(timing(2.0), data_wait_s=30.0))
    assert scene.turn(after_s=19.0) == []
    assert only(scene.turn(after_s=2.0), c.FailGeneration).cause.kind is FailureKind.HANG


@pytest.mark.parametrize("error", [CHANGED, f"distroml.errors.{CHANGED}", OF_A_LOADER])
def test_a_replaced_file_ends_the_job_at_once_and_is_named(error: str) -> None:
    scene = Scene("a", "b").running("a", "b", max_restarts=100)
    scene.fails(1, error, traceback=f"Traceback …\n{error}\n  File …\ndistroml.errors.{CHANGED}\n")
    scene.step()
    job = scene.job()
    assert job.status is JobStatus.FAILED
    assert job.reason == f"{CHANGED} (worker 1 on node b); no retry can help"


def test_a_store_that_stayed_away_for_too_long_is_tried_again() -> None:
    scene = Scene("a", "b").running("a", "b", max_restarts=100)
    scene.fails(1, "DataAway: Gave up after waiting for 'a.jsonl' of wiki@1 for 3600 s.")
    scene.step()
    assert scene.job().status is JobStatus.RECOVERING
