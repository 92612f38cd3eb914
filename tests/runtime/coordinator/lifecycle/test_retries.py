"""Retries go to other hosts, and a job is given up only when those cannot help either."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.model import JobStatus
from distroml.model.reports import ProgramEnd, WorkerPhase
from distroml.spec import Resources
from tests.builders import form, members
from tests.runtime.coordinator.scenes import Scene, why_waiting

LOST_MOUNT = "FileNotFoundError: /data/corpus.txt"


def where(scene: Scene) -> str:
    generation = scene.job().generation
    assert generation is not None
    return "".join(member.node for member in generation.members)


def retried(scene: Scene, how: str | int = LOST_MOUNT, step: int = 0) -> str:
    """Rank 0 fails with an error or exit code, and the others end; where the job goes then, or its status."""
    scene.train(step=step, phase=WorkerPhase.TRAINING if step else WorkerPhase.CONNECTING)
    if isinstance(how, str):
        scene.fails(0, how)
    else:
        scene.dies(0, how)
    scene.step()
    for name in scene.reports:
        scene.hears(name)
    scene.step()
    scene.step(after_s=40.0)
    status = scene.job().status
    return where(scene) if status is JobStatus.STARTING else status.value


def started(nodes: str, on: str = "a", *, busy: str = "", **fields: Any) -> Scene:
    scene = Scene(*nodes).starting(*on, **fields)
    if busy:
        scene.submitted("other", workers=len(busy))
        scene.log.ok(form("other", 1, members(*busy)))
        scene.settings = replace(scene.settings, start_deadline_s=1e9, unspawned_wait_s=1e9)
    return scene


@pytest.mark.parametrize(
    "how",
    [
        LOST_MOUNT,
        "InvalidSpec: entrypoint: there is no module 'train'.",
        "InvalidSpec: script: there is no file '/mnt/train.py'.",
        "ValueError: no",
    ],
)
def test_an_error_ends_a_job_once_it_has_come_on_all_hosts(how: str) -> None:
    scene = started("abc")
    assert [retried(scene, how) for _ in range(3)] == ["b", "c", "FAILED"]
    assert scene.job().reason.endswith("no retry can help")


@pytest.mark.parametrize("how", [1, -11, "OSError: Stale file handle"])
def test_other_failures_go_round_the_hosts(how: str | int) -> None:
    scene = started("ab", max_restarts=10)
    assert [retried(scene, how) for _ in range(3)] == ["b", "a", "b"]


def test_a_killed_worker_is_replaced_in_place_unless_that_recurs_before_a_step() -> None:
    scene = started("ab")
    assert [retried(scene, -9, step) for step in (5, 9, 9)] == ["a", "a", "b"]


def test_a_job_that_runs_out_of_restarts_first_does_not_say_that_no_retry_can_help() -> None:
    scene = started("abc", max_restarts=1)
    assert [retried(scene) for _ in range(2)] == ["b", "FAILED"]
    assert scene.job().reason.startswith("gave up after 1 restart")


def test_failing_job_waits_a_limited_time_for_another_busy_host() -> None:
    scene = started("ab", busy="bb")
    assert [retried(scene) for _ in range(2)] == ["a", "RECOVERING"]
    assert "it kept failing on a, so it waits for other nodes" in why_waiting(scene)["job-1"]
    scene.step(after_s=scene.settings.other_host_wait_s)
    assert retried(scene) == "FAILED"
    assert scene.job().reason.endswith("other nodes had no capacity for it within 600 s")


def test_the_last_restart_is_kept_for_another_host() -> None:
    scene = started("ab", busy="bb")
    assert [retried(scene, 1) for _ in range(3)] == ["a", "a", "RECOVERING"]


def test_an_elastic_job_shrinks_only_to_escape_its_end_and_does_not_grow_back() -> None:
    scene = started("ab", "aabb", resources=Resources(workers=4, min_workers=1))
    assert sorted(retried(scene)) == list("aabb")
    assert retried(scene) == "bb"
    scene.train()
    scene.step()
    scene.train(step=11)
    assert scene.step(after_s=4.0) == []


@pytest.mark.parametrize(("step", "then"), [(0, "bb"), (5, "aa")])
def test_a_script_leaves_its_standby_processes_unless_it_made_progress(
    step: int, then: str
) -> None:
    scene = Scene("a", "b").running("a", "a", script="python train.py")
    scene.train(step=step)
    end = ProgramEnd(exit_code=1, at=scene.wall_s)
    scene.change(0, phase=WorkerPhase.PARKED, program_end=end)
    scene.step()
    scene.step()
    scene.step(after_s=1.0)
    assert (scene.job().generation_number, where(scene)) == (2, then)


def test_a_script_that_fails_to_resume_tries_once_more_with_the_worker_that_saw_it() -> None:
    scene = Scene("a", "b").starting("a", script="python train.py")
    places = []
    for code in (-9, 1, 1):
        scene.train(step=0)
        end = ProgramEnd(exit_code=code, at=scene.wall_s)
        scene.change(0, phase=WorkerPhase.PARKED, program_end=end)
        for after_s in (0.1, 0.1, 1.0):
            scene.step(after_s)
        places.append(where(scene))
    assert places == ["a", "a", "b"]


def test_survivors_keep_their_state_on_the_host_that_is_avoided() -> None:
    scene = Scene("a", "b").running("a", "a")
    scene.fails(0, LOST_MOUNT)
    scene.step()
    scene.step(after_s=1.0)
    assert where(scene) == "ba"
