"""Changing a job's priority."""

from __future__ import annotations

from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.model.commands import CancelJob
from distroml.model.commands.priority import SetPriority
from tests.builders import Log, submit

PRIORITY_COMMANDS = st.builds(
    lambda job_id, priority: SetPriority(job_id=job_id, priority=priority),
    st.sampled_from(["job-1", "nope"]),
    st.sampled_from([-1000, 7, 1001]),
)


def test_nothing_but_the_priority_changes() -> None:
    log = Log()
    log.ok(submit())
    before = log.job()
    log.ok(SetPriority(job_id="job-1", priority=-1000))
    assert log.job() == replace(before, spec=replace(before.spec, priority=-1000))


def test_priority_is_refused_out_of_range_or_for_a_finished_job() -> None:
    log = Log()
    log.ok(submit())
    assert log(SetPriority(job_id="job-1", priority=1001)).outcome.error == "invalid-spec"
    assert log(SetPriority(job_id="nope", priority=1)).outcome.error == "not-found"
    log.ok(CancelJob(job_id="job-1", reason="asked"))
    assert log(SetPriority(job_id="job-1", priority=1)).outcome.error == "conflict"
