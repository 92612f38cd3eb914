"""Where a job's time goes and what failures cost, counted from the log alone."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.consensus.accounting.timesheets import MAX_UNSETTLED_S, unsettled_s
from distroml.consensus.state import decode_state, encode_state
from distroml.model import Cause, FailureKind, JobStatus
from distroml.model import commands as c
from distroml.model.commands.pausing import PauseJob, ReleaseSlots, ResumeJob
from distroml.model.commands.projects import CreateProject, RemoveProject
from distroml.model.jobs.accounting.timesheets import Loss
from distroml.model.jobs.evidence.causes import Moment
from distroml.model.levels import Feature
from distroml.model.projects import Project
from tests.builders import Log, commit, fail, form, members, node, submit

CANCEL = c.CancelJob(job_id="job-1", reason="enough")
NODE_LOST = Cause(kind=FailureKind.NODE_LOST, node="b")


def start(log: Log, generation: int, at: float, resume_step: int = 0) -> None:
    """A generation that trains 10 s later."""
    log.ok(form("job-1", generation, members("a", "b"), resume_step=resume_step), at=at)
    log.ok(c.MarkRunning(job_id="job-1", generation=generation, total_steps=1000), at=at + 10)


def training(log: Log | None = None, **spec: Any) -> Log:
    """A job that was submitted at 60 and trains from 100 on."""
    log = log or Log()
    log.ok(node("a"))
    log.ok(node("b"))
    log.ok(submit(**spec), at=60.0)
    start(log, 1, 90.0)
    return log


def totals(log: Log) -> Any:
    own = log.job().timesheet.totals
    assert log.state.project_totals[log.job().project].totals == own
    return own


def test_each_second_is_in_one_part() -> None:
    log = training()
    log.ok(c.BeginCheckpoint(job_id="job-1", generation=1, step=5), at=150.0)
    log.ok(commit(5), at=160.0)
    log.ok(fail("job-1", 1, observed_at=198.0), at=200.0)
    start(log, 2, 205.0, resume_step=10)
    log.ok(c.StopJob(job_id="job-1", reason="asked"), at=300.0)
    log.ok(CANCEL, at=315.0)
    parts = {"queued": 30, "starting": 10, "training": 200, "waiting": 5, "recovering": 10}
    assert totals(log).seconds == parts
    assert totals(log).losses == {"exit": Loss(failures=1, seconds=2 + 5 + 10, steps=0)}


@pytest.mark.parametrize(
    ("level", "stalled_at", "lost_s"),
    [(Feature.CAUSE_CODES, 170.0, 30), (Feature.CAUSE_CODES, 20.0, 100), (Feature.CLUES, 170.0, 2)],
)
def test_lost_time_runs_from_the_last_step(level: int, stalled_at: float, lost_s: float) -> None:
    log = training(Log(level=level))
    cause = Cause(kind=FailureKind.EXIT, moment=Moment(stalled_at=stalled_at))
    log.ok(fail("job-1", 1, cause=cause, observed_at=198.0), at=200.0)
    assert totals(log).losses["exit"].seconds == lost_s


def test_steps_are_lost_once_when_the_recovery_fails_too() -> None:
    log = training()
    log.ok(fail("job-1", 1, cause=NODE_LOST, observed_at=200.0, highest_step=50), at=200.0)
    log.ok(form("job-1", 2, members("a", "a"), resume_step=40), at=201.0)
    log.ok(fail("job-1", 2, observed_at=202.0, highest_step=50), at=204.0)
    start(log, 3, 205.0, resume_step=40)
    assert totals(log).losses == {"node_lost": Loss(1, 4 + 20, 10), "exit": Loss(1, 11, 0)}
    assert log.state.node_failures == {"a": 1, "b": 1}


def test_a_hang_does_not_make_the_repeated_steps_look_slow() -> None:
    log = training()
    hang = Cause(kind=FailureKind.HANG)
    log.ok(fail("job-1", 1, cause=hang, observed_at=200.0, highest_step=100), at=800.0)
    start(log, 2, 800.0, resume_step=50)
    assert totals(log).losses == {"hang": Loss(1, 600 + 10 + 50, 50)}


def first_step(log: Log, generation: int, at: float) -> None:
    """A first step, of which the leader learns a second later."""
    log.ok(c.MarkFirstStep(job_id="job-1", generation=generation, stepped_at=at), at + 1)


def periods(log: Log) -> list[tuple[str | None, float]]:
    return [(period.part, period.since) for period in log.job().timeline.periods[1:]]


def test_a_script_starts_and_recovers_until_its_first_step() -> None:
    log = training(script="python train.py")
    first_step(log, 1, 150.0)
    log.ok(fail("job-1", 1, observed_at=200.0, highest_step=50), at=200.0)
    start(log, 2, 200.0)
    assert periods(log)[-1] == ("recovering", 200)
    first_step(log, 2, 240.0)
    log.ok(c.MarkStepped(job_id="job-1", generation=2, stepped_at=240.0, resume_step=45), 241.0)
    log.ok(CANCEL, at=300.0)
    parts = {"queued": 30, "starting": 60, "training": 110, "waiting": 0, "recovering": 40}
    assert totals(log).seconds == parts
    assert totals(log).losses == {"exit": Loss(1, 40 + 5, 5)}
    assert [since for part, since in periods(log) if part == "training"] == [150, 240]


def test_a_script_that_shows_no_step_trains_all_along() -> None:
    log = training(script="python train.py")
    log.ok(fail("job-1", 1, observed_at=200.0, highest_step=0), at=200.0)
    start(log, 2, 200.0)
    log.ok(CANCEL, at=300.0)
    assert totals(log).seconds["training"] == 100 + 90


@pytest.mark.parametrize(
    ("stepped_at", "trains_since"), [(20.0, 100), (150.0, 150), (9000.0, 100 + MAX_UNSETTLED_S)]
)
def test_a_first_step_takes_back_only_unsettled_time(
    stepped_at: float, trains_since: float
) -> None:
    log = training(script="python train.py")
    unsettled = unsettled_s(log.job(), stepped_at)
    first_step(log, 1, stepped_at)
    assert periods(log) == [("starting", 90), ("training", trains_since)]
    assert totals(log).seconds["starting"] == 10 + unsettled


@pytest.mark.parametrize("level", [Feature.FIRST_STEPS - 1, Feature.FIRST_STEPS])
def test_a_script_has_lost_steps_only_once_it_shows_where_it_resumed(level: int) -> None:
    log = training(Log(level=level), script="python train.py")
    log.ok(fail("job-1", 1, observed_at=200.0, highest_step=50), at=200.0)
    start(log, 2, 200.0)
    assert totals(log).losses["exit"].steps == 0
    if level >= Feature.FIRST_STEPS:
        first_step(log, 2, 213.0)
    for _ in range(2):
        log.ok(c.MarkStepped(job_id="job-1", generation=2, stepped_at=213.0, resume_step=45), 214.0)
    assert totals(log).losses == {"exit": Loss(1, 10 + 3 + 10, 5)}


def test_a_pause_during_a_recovery_is_no_loss_and_no_second_first_start() -> None:
    log = training()
    log.ok(fail("job-1", 1, observed_at=200.0), at=200.0)
    log.ok(PauseJob(job_id="job-1"), at=201.0)
    log.ok(ReleaseSlots(job_id="job-1", generation=1, step=8, ran_s=1.0, kept=""), at=202.0)
    log.ok(ResumeJob(job_id="job-1"), at=1202.0)
    start(log, 2, 1210.0, resume_step=8)
    parts = {"queued": 38, "starting": 20, "training": 100, "waiting": 2, "paused": 1000}
    assert totals(log).seconds == parts
    assert totals(log).losses == {"exit": Loss(1, 2 + 20, 2)}
    project = log.state.project_totals["default"]
    assert (sum(project.queue_counts), project.queue_sum_s) == (1, 30)


def test_the_failure_that_ends_a_job_counts() -> None:
    log = training()
    last: dict[str, Any] = {"status": JobStatus.FAILED, "cause": NODE_LOST, "observed_at": 197.0}
    log.ok(c.FinishRun(job_id="job-1", generation=1, reason="gave up", **last), at=200.0)
    assert totals(log).losses == {"node_lost": Loss(1, 3, 0)}


def test_a_shutdown_does_not_count_against_the_node() -> None:
    log = training()
    log.ok(fail("job-1", 1, cause=Cause(kind=FailureKind.NODE_LEFT, node="b")), at=200.0)
    assert (totals(log).losses["node_left"].failures, log.state.node_failures) == (1, {})


def test_a_clock_that_is_behind_takes_nothing_away() -> None:
    log = training()
    log.ok(fail("job-1", 1, observed_at=10.0), at=20.0)
    assert (totals(log).seconds["training"], totals(log).losses["exit"].seconds) == (0, 0)


def test_sums_outlast_incidents_and_fit_a_snapshot_whatever_the_steps() -> None:
    log = training()
    for generation in range(1, 101):
        log.ok(fail("job-1", generation, highest_step=2**63 - 1), at=generation * 200.0)
        start(log, generation + 1, generation * 200.0)
    assert totals(log).losses["exit"].failures == 100 > len(log.job().incidents)
    assert decode_state(encode_state(log.state)) == log.state


def test_a_project_keeps_the_totals_of_removed_jobs_until_it_is_removed() -> None:
    log = Log()
    log.ok(CreateProject(project=Project(name="vision")))
    training(log, project="vision").ok(CANCEL, at=200.0)
    log.ok(c.RemoveJob(job_id="job-1"))
    assert log.state.project_totals["vision"].totals.seconds["training"] == 100
    log.ok(RemoveProject(project="vision"))
    assert log.state.project_totals == {}


def test_a_job_that_runs_through_the_upgrade_is_counted_from_its_last_change() -> None:
    log = training(Log(level=4))
    assert (log.job().timesheet, log.state.project_totals) == (None, {})
    log.ok(c.RaiseLevel(level=5))
    log.ok(CANCEL, at=200.0)
    assert totals(log).seconds == {"training": 100}
