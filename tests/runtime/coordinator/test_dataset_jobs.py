"""A dataset job starts with the slots that there are and never grows, so it waits a moment for those that are about to come."""

from __future__ import annotations

import pytest

from distroml.model.datasets.task_jobs import PROGRAM
from distroml.runtime.coordinator.monitoring.failure_detector import Health
from distroml.spec import Resources
from tests.runtime.coordinator.scenes import Scene, reasons, recovering, why_waiting

INDEXING = {
    "script": f"{PROGRAM} index",
    "resources": Resources(workers=3, min_workers=1, nodes=3),
}
ON_ALL = ["generation 1: 3 workers on a(1), b(1), c(1)"]


def late(scene: Scene) -> None:
    scene.health["c"] = (Health.SUSPECT, "silent for 1.2 s")


def still_ending(scene: Scene) -> None:
    scene.hears("c", scene.worker(0, job_id="job-before", run_id="run-before", generation=1))


@pytest.mark.parametrize("hindrance", [late, still_ending])
def test_dataset_job_waits_for_a_slot_that_is_about_to_be_free(hindrance) -> None:
    scene = Scene("a", "b", "c", slots=1).submitted(**INDEXING)
    hindrance(scene)
    assert scene.turn() == []
    assert why_waiting(scene) == {"job-1": "more slots are about to be free on c"}
    scene.hears("c")
    assert reasons(scene.turn()) == ON_ALL


@pytest.mark.parametrize("hindrance", [late, still_ending])
def test_dataset_job_waits_only_briefly_for_more_slots(hindrance) -> None:
    scene = Scene("a", "b", "c", slots=1).submitted(**INDEXING)
    hindrance(scene)
    assert scene.turn() == []
    assert reasons(scene.turn(scene.settings.settle_s)) == ["generation 1: 2 workers on a(1), b(1)"]


def test_dataset_job_starts_at_once_if_all_its_workers_fit() -> None:
    scene = Scene("a", "b", "c", slots=2).submitted(**INDEXING)
    still_ending(scene)
    assert reasons(scene.turn()) == ON_ALL


def test_after_the_loss_of_a_node_it_waits_for_the_slot_of_its_own_ending_rank() -> None:
    scene = Scene("a", "b", "c", slots=1).running("a", "b", "c", **INDEXING)
    scene.finish(1)
    ending = scene.reports["b"].workers
    recovering(scene)
    scene.hears("b", *ending)
    scene.lose("c")
    scene.step()
    scene.step(scene.job().backoff_s + 0.1)
    assert scene.job().generation_number == 1
    scene.hears("b")
    assert reasons(scene.turn()) == ["generation 2: 2 workers on a(1), b(1)"]
