"""Jobs that follow or continue another: in the state machine, and in the queue."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.consensus.state import decode_state, encode_state
from distroml.model import FolderPart, JobStatus
from distroml.model import commands as c
from distroml.model.commands.housekeeping import PurgeJobs
from distroml.model.commands.pausing import PauseJob, ResumeJob
from distroml.model.jobs.selection import Selection
from distroml.runtime.coordinator.scheduling.demand import demand_of
from distroml.runtime.coordinator.scheduling.queue_window import contenders, relevant_state
from distroml.spec import InitFrom
from tests.builders import Log, commit, form, members, node, running, submit
from tests.runtime.coordinator.scenes import Scene

S = JobStatus


def script(job_id: str, **fields: Any) -> c.SubmitJob:
    return submit(job_id, workers=1, name=f"name-{job_id}", script="python t.py", **fields)


def start(log: Log, job_id: str, *, saves: bool = True) -> None:
    log.ok(form(job_id, 1, members("a")))
    log.ok(c.MarkRunning(job_id=job_id, generation=1, total_steps=0))
    if saves:
        part = FolderPart(node="a", node_rank=0, sequence=1, tree="ab" * 32)
        log.ok(
            c.CommitFolder(job_id=job_id, generation=1, since=1, base="", node_count=1, part=part)
        )


def end(log: Log, job_id: str, status: JobStatus = S.COMPLETED) -> None:
    log.ok(c.FinishRun(job_id=job_id, generation=1, status=status, reason="over"))


def cancel(log: Log, job_id: str) -> None:
    log.ok(c.CancelJob(job_id=job_id, reason="asked"))


@pytest.fixture
def log() -> Log:
    """The script ``one`` runs, and has files."""
    log = Log()
    log.ok(node("a"))
    log.ok(script("one"))
    start(log, "one")
    return log


def test_a_job_waits_out_of_line_until_the_other_has_completed() -> None:
    scene = Scene("a", slots=2)
    scene.log.ok(script("one"))
    start(scene.log, "one")
    scene.submitted("two", workers=2, priority=9, after="one").submitted("small", workers=1)
    assert scene.job("two").reason == "waiting for job one (name-one) to complete"
    assert demand_of(scene.log.state, 100).slots == 2
    assert [one.action.job_id for one in scene.step()] == ["small"]
    cancel(scene.log, "small")
    scene.log.state = decode_state(encode_state(scene.log.state))
    end(scene.log, "one")
    scene.hears("a")
    scene.step()
    assert scene.job("two").status is S.STARTING


def test_waiting_jobs_hide_no_other_from_the_scheduler() -> None:
    log = running(Log())
    log.ok(commit(10))
    for number in range(40):
        start_with = InitFrom(job="job-1") if number % 2 else None
        log.ok(submit(f"waits-{number}", after="job-1", init_from=start_with))
    log.ok(submit("last"))
    assert "last" in contenders(relevant_state(log.state, log.state.index, window=4)).jobs


@pytest.mark.parametrize(
    ("command", "outcome"),
    [
        (c.FinishRun(job_id="one", generation=1, status=S.FAILED, reason="over"), "FAILED"),
        (c.FinishRun(job_id="one", generation=1, status=S.CANCELLED, reason="over"), "STOPPED"),
        (c.CancelJob(job_id="one", reason="asked"), "CANCELLED"),
    ],
)
def test_job_that_does_not_complete_cancels_all_its_successors(
    log: Log, command: c.AnyCommand, outcome: str
) -> None:
    log.ok(script("two", after="one", webhook="https://example.com/hook"))
    log.ok(script("three", after="two"))
    log.ok(PauseJob(job_id="three"))
    events = log.ok(command).events
    assert [(one.job_id, one.data["status"]) for one in events[1:]] == [
        ("two", "CANCELLED"),
        ("three", "CANCELLED"),
    ]
    assert log.job("two").reason.endswith(f"to follow job one (name-one), which is {outcome}")
    assert log.job("three").finished_at is not None
    [delivery] = log.state.notifications.of("default").pending.values()
    assert delivery.job.job_id == "two"
    assert (
        f"is {outcome} and will never complete" in log(script("late", after="one")).outcome.detail
    )


def test_a_pause_neither_ends_the_wait_nor_is_ended_with_it(log: Log) -> None:
    log.ok(script("two", after="one"))
    log.ok(PauseJob(job_id="two"))
    log.ok(ResumeJob(job_id="two"))
    assert log.job("two").awaits
    assert "waiting for job one" in log.job("two").reason
    log.ok(PauseJob(job_id="two"))
    end(log, "one")
    assert (log.job("two").status, log.job("two").awaits) == (S.PAUSED, False)


def test_number_of_jobs_waiting_for_another_is_limited(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distroml.consensus.handlers.chains.MAX_AWAITING", 1)
    log.ok(script("two", after="one"))
    assert "which is the limit" in log(script("three", after="one")).outcome.detail


@pytest.mark.parametrize("field", ["after", "continues"])
def test_a_job_is_kept_until_the_next_has_files_of_its_own(log: Log, field: str) -> None:
    end(log, "one")
    log.ok(script("two", **{field: "one"}))
    assert not log.job("two").awaits
    assert "Job two (name-two) begins with" in log(c.RemoveJob(job_id="one")).outcome.detail
    assert log.ok(PurgeJobs(selection=Selection())).outcome.job_ids == ()
    start(log, "two")
    log.ok(c.RemoveJob(job_id="one"))


def test_nothing_is_kept_for_a_job_that_has_ended_or_takes_no_files(log: Log) -> None:
    log.ok(submit("adapter", after="one"))
    log.ok(script("two", after="one"))
    cancel(log, "two")
    end(log, "one")
    log.ok(c.RemoveJob(job_id="one"))


def test_no_room_is_made_at_the_cost_of_a_needed_job(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distroml.consensus.handlers.jobs.MAX_JOBS", 2)
    end(log, "one")
    log.ok(script("newer"))
    cancel(log, "newer")
    log.ok(script("two", continues="one"))
    assert list(log.state.jobs) == ["one", "two"]
    assert log(script("three")).outcome.error == "too-many-requests"


def test_needed_job_is_not_evicted_for_its_size(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distroml.consensus.handlers.change.MAX_ENDED_BYTES", 1)
    log.ok(script("two", after="one"))
    end(log, "one")
    assert list(log.state.jobs) == ["one", "two"]


def test_only_an_ended_script_is_continued_and_only_with_its_own_files(log: Log) -> None:
    assert "distroml stop one" in log(script("two", continues="one")).outcome.detail
    end(log, "one", S.FAILED)
    log.ok(submit("adapter"))
    both = script("two", continues="one", after="adapter")
    assert "the files of one job" in log(both).outcome.detail
    cancel(log, "adapter")
    assert "init_from.job" in log(script("two", continues="adapter")).outcome.detail


@pytest.mark.parametrize("field", ["after", "continues"])
def test_a_job_without_files_passes_on_those_that_it_was_to_begin_with(
    log: Log, field: str
) -> None:
    end(log, "one")
    log.ok(script("two", **{field: "one"}))
    cancel(log, "two")
    log.ok(script("three", continues="two"))
    spec = log.job("three").spec
    assert {"after": spec.after, "continues": spec.continues} == {
        "after": None,
        "continues": None,
        field: "one",
    }
    cancel(log, "three")
    log.ok(c.RemoveJob(job_id="one"))
    assert "job one, whose files" in log(script("four", continues="three")).outcome.detail


def test_a_broken_chain_is_mended_link_by_link(log: Log) -> None:
    log.ok(script("two", after="one"))
    end(log, "one", S.FAILED)
    assert "name the new job with --after" in log(script("2", continues="two")).outcome.detail
    log.ok(script("1", continues="one"))
    log.ok(script("2", continues="two", after="1"))
    job = log.job("2")
    assert (job.awaits, job.spec.after, job.spec.continues) == (True, "1", None)
