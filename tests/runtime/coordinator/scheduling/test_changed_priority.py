"""Scheduler and preemption go by a priority that was changed."""

from __future__ import annotations

from distroml.model.commands.priority import SetPriority
from tests.runtime.coordinator.scheduling.test_sharing import PREEMPTS, Shared


def test_a_job_that_was_raised_starts_next() -> None:
    scene = Shared(1, a={})
    scene.queue("a-1").queue("a-2").queue("a-3").settle()
    scene.log.ok(SetPriority(job_id="a-3", priority=1))
    scene.end("a-1").settle()
    assert [job.job_id for job in scene.assigned] == ["a-3"]


def test_a_job_that_was_lowered_is_preempted() -> None:
    scene = Shared(1, a={"preemption": PREEMPTS})
    scene.queue("a-1").queue("a-2").settle()
    scene.log.ok(SetPriority(job_id="a-1", priority=-1))
    scene.settle()
    assert [job.job_id for job in scene.assigned] == ["a-2"]
