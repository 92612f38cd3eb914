"""Which failures end a run at once, and which keep their restarts."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model import FailureKind, JobStatus
from distroml.model.reports import WorkerPhase
from distroml.spec.gpus import OTHER_KERNELS
from tests.runtime.coordinator.scenes import Scene, names, reasons


def again(scene: Scene, error: str, *, rank: int = 0, step: int = 12, **fields: Any) -> Scene:
    """The present generation trains up to ``step``, where a rank fails; then the next one is formed, if there is one."""
    scene.train(step=step)
    scene.fails(rank, error, **fields)
    scene.step()
    return begin_anew(scene)


def begin_anew(scene: Scene) -> Scene:
    for name in scene.reports:
        scene.hears(name)
    if not scene.job().terminal:
        for _ in range(2):  # the pause counts from when the leader sees the failure in the log
            if scene.job().status is JobStatus.RECOVERING:
                scene.step(after_s=40.0)
        scene.train(step=0)
        scene.step()
        assert scene.job().status is JobStatus.RUNNING
    return scene


def running() -> Scene:
    return Scene("a", "b").running("a", "b", max_restarts=100)


def test_the_same_error_at_the_same_step_ends_the_run_and_comes_first_in_its_reason() -> None:
    scene = running()
    again(scene, "ValueError: bad batch")
    assert scene.job().status is JobStatus.RUNNING
    scene.facts = None  # another leader
    again(scene, "ValueError: bad batch", rank=1)
    job = scene.job()
    assert (job.status, job.failures) == (JobStatus.FAILED, 2)
    assert job.reason == (
        "ValueError: bad batch (worker 1 on node b); it failed twice at step 12 with the same error, "
        "so no retry can help"
    )


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (
            "RuntimeError: <Net object at 0x7f01> is broken",
            "RuntimeError: <Net object at 0x7fFF> is broken",
        ),
        ("RuntimeError: process 100 gave up on a", "RuntimeError: process 101 gave up on b"),
        (
            "ValueError: 2026-01-02 10:11:12.5 bad, after 3.25 s",
            "ValueError: 2026-01-02 10:11:13 bad, after 4 s",
        ),
        ("OSError: /tmp/tmpab12cd_x/a is no image", "OSError: /tmp/tmpzz99cd_y/a is no image"),
        ("ValueError: rank 0 of a bad batch", "ValueError: rank 1 of a bad batch"),
    ],
)
def test_what_differs_each_time_does_not_make_another_error(first: str, second: str) -> None:
    scene = again(again(running(), first), second, rank=1)
    assert scene.job().status is JobStatus.FAILED
    assert scene.job().reason.startswith(second)


@pytest.mark.parametrize(
    "error",
    [
        "OutOfMemoryError: CUDA out of memory. Tried to allocate 20.00 MiB",
        "OSError: [Errno 116] Stale file handle: '/data/x'",
        "ConnectionRefusedError: [Errno 111] Connection refused",
        "RuntimeError: DataLoader worker (pid 77) is killed by signal: Killed.",
        "StoreError: s3://bucket: no answer",
        "TimeoutError: the read operation timed out",
    ],
)
def test_transient_errors_are_retried(error: str) -> None:
    scene = running()
    for _ in range(4):
        again(scene, error)
    assert scene.job().status is JobStatus.RUNNING


def test_an_error_that_comes_from_a_momentary_one_is_judged_by_that() -> None:
    traceback = (
        "Traceback (most recent call last):\n  File 'x.py', line 3\nConnectionResetError: reset\n\n"
        "The above exception was the direct cause of the following exception:\n\n"
        "Traceback (most recent call last):\n  File 'x.py', line 5\nValueError: no data"
    )
    scene = running()
    for _ in range(4):
        again(scene, "ValueError: no data", traceback=traceback)
    assert scene.job().status is JobStatus.RUNNING
    code = "Traceback (most recent call last):\n  connect(timeout=5)\nValueError: no data"
    again(scene, "ValueError: no data", traceback=code)
    assert scene.job().status is JobStatus.FAILED, "a line of code is no error"


def test_other_errors_and_other_steps_are_tried_again() -> None:
    scene = running()
    for error, step in (("KeyError: 1", 12), ("KeyError: 2", 12), ("KeyError: 1", 15)):
        again(scene, error, step=step)
    again(scene, "KeyError: 1", step=12)
    assert scene.job().status is JobStatus.RUNNING, "it had got past that step"


def test_the_same_error_three_times_in_a_row_ends_a_run_that_completes_steps_in_between() -> None:
    scene = running()
    scene.train(step=10)
    scene.dies(1)
    scene.step()
    begin_anew(scene)
    for step in (14, 18):
        again(scene, "KeyError: 'momentum'", rank=1, step=step)
        assert scene.job().status is JobStatus.RUNNING
    again(scene, "KeyError: 'momentum'", rank=1, step=22)
    assert scene.job().status is JobStatus.FAILED
    assert scene.job().reason == (
        "KeyError: 'momentum' (worker 1 on node b); it failed 3 times in a row with the same error, "
        "so no retry can help"
    )


def test_an_error_that_recurs_only_after_much_progress_is_not_the_same_again() -> None:
    scene = running()
    for step in (300, 600, 900, 1200):
        again(scene, "ValueError: a sample could not be decoded", step=step)
    assert scene.job().status is JobStatus.RUNNING


def test_another_failure_in_between_begins_a_new_row() -> None:
    scene = running()
    for number, error in enumerate(("KeyError: 1", "KeyError: 1", "KeyError: 2") * 2):
        again(scene, error, step=12 + 4 * number)
    assert scene.job().status is JobStatus.RUNNING


def test_momentary_errors_do_not_end_a_run_however_often_they_come_in_a_row() -> None:
    scene = running()
    for number in range(5):
        again(scene, "TimeoutError: the read operation timed out", step=12 + 4 * number)
    assert scene.job().status is JobStatus.RUNNING


def test_a_killed_worker_in_between_does_not_hide_that_it_is_the_same_error() -> None:
    scene = again(Scene("a").running("a", "a", max_restarts=100), "KeyError: 1")
    for _ in range(3):
        scene.train(step=5)
        scene.dies(0)
        scene.step()
        begin_anew(scene)
    again(scene, "KeyError: 1")
    assert scene.job().status is JobStatus.FAILED


def test_collateral_errors_and_errors_without_a_traceback_are_retried() -> None:
    scene = running()
    for _ in range(4):
        again(scene, "its control connection was closed", traceback="")
        again(scene, "KeyError: broken by another", collateral=True)
    assert scene.job().status is JobStatus.RUNNING


@pytest.mark.parametrize("kind", ["InvalidSpec", "NotBuilt"])
def test_a_wrong_specification_ends_the_run_at_its_first_failure(kind: str) -> None:
    scene = Scene("a", "b").starting("a", "b")
    scene.train(step=0, phase=WorkerPhase.CONNECTING)
    scene.fails(1, f"{kind}: model_options: 'widht' is unknown.")
    decisions = scene.step()
    assert names(decisions) == ["FinishRun"]
    assert reasons(decisions) == [
        f"{kind}: model_options: 'widht' is unknown (worker 1 on node b); the specification is wrong, "
        "so no retry can help"
    ]
    assert scene.job().incidents[-1].cause.kind is FailureKind.ERROR


def test_a_specification_that_has_trained_is_right_and_one_node_is_wrong() -> None:
    scene = again(running(), "InvalidSpec: entrypoint: there is no module 'train'.", step=0)
    assert scene.job().status is JobStatus.RUNNING


def test_a_kernel_that_torch_refuses_ends_the_run_at_once() -> None:
    error = f"InvalidSpec: Torch has no deterministic kernel for put_; {OTHER_KERNELS}."
    job = again(running(), error).job()
    assert (job.status, job.failures) == (JobStatus.FAILED, 1)
    assert OTHER_KERNELS in job.reason
