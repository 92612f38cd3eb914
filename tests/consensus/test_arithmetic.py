"""A job's arithmetic is fixed by its first generation, and its workers are told."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.consensus.state import decode_state, encode_state
from distroml.model import FIRST_ARITHMETIC, Job
from distroml.model import commands as c
from distroml.model.commands.pausing import PauseJob, ReleaseSlots, ResumeJob
from distroml.runtime.agent.assignment import SupervisorSettings, worker_plan
from distroml.spec import Resources
from tests.builders import Log, fail, form, members, node, running, submit


def planned(log: Log) -> int:
    """What a worker is told by a node that has started from a snapshot."""
    job: Job = decode_state(encode_state(log.state)).jobs["job-1"]
    settings = SupervisorSettings(
        node="a", incarnation=1, host="", data_dir=Path(), store_dir=Path()
    )
    return worker_plan(job, 1, None, settings, Path("control")).arithmetic


@pytest.mark.parametrize("submitted_at", [8, 9])
def test_job_started_at_level_9_uses_arithmetic_2(submitted_at: int) -> None:
    log = Log(level=submitted_at)
    for command in (node("a", slots=2), submit(), c.RaiseLevel(level=9)):
        log.ok(command)
    log.ok(form("job-1", 1, members("a", "a")))
    assert planned(log) == 2


@pytest.mark.parametrize("interruption", ["failure", "pause"])
def test_job_started_before_level_9_keeps_arithmetic_1(interruption: str) -> None:
    log = running(Log(level=8))
    assert planned(log) == FIRST_ARITHMETIC
    if interruption == "pause":
        log.ok(PauseJob(job_id="job-1"))
        log.ok(ReleaseSlots(job_id="job-1", generation=1, step=0, ran_s=1.0, kept=""))
    log.ok(c.RaiseLevel(level=9))
    log.ok(ResumeJob(job_id="job-1") if interruption == "pause" else fail("job-1", 1))
    log.ok(form("job-1", 2, members("a", "b")))
    assert planned(log) == FIRST_ARITHMETIC


@pytest.mark.parametrize(("gpus", "began_at", "expected"), [(1, 11, 3), (1, 10, 2), (0, 11, 2)])
def test_only_a_gpu_job_started_at_level_11_uses_arithmetic_3(
    gpus: int, began_at: int, expected: int
) -> None:
    log = Log(level=began_at)
    log.ok(node("a", slots=2))
    log.ok(submit(resources=Resources(workers=2, gpus_per_worker=gpus)))
    log.ok(form("job-1", 1, members("a", "a")))
    if began_at < 11:
        log.ok(c.RaiseLevel(level=11))
    log.ok(fail("job-1", 1))
    log.ok(form("job-1", 2, members("a", "a")))
    assert planned(log) == expected


@pytest.mark.parametrize(("began_at", "expected"), [(16, 2), (17, 4)])
def test_only_a_job_started_at_level_17_uses_arithmetic_4(began_at: int, expected: int) -> None:
    log = running(Log(level=began_at))
    log.ok(c.RaiseLevel(level=17))
    log.ok(fail("job-1", 1))
    log.ok(form("job-1", 2, members("a", "b")))
    assert planned(log) == expected
