"""The slot and GPU time of projects by day, counted from the log alone."""

from __future__ import annotations

from distroml.consensus.accounting.daily_use import DAY_S, MAX_DAYS, with_use
from distroml.consensus.accounting.usage import Usage
from distroml.consensus.state import decode_state, encode_state
from distroml.model import commands as c
from distroml.model.jobs.accounting.timesheets import DayOfUse
from tests.builders import Log
from tests.consensus.accounting.test_timesheets import CANCEL, training


def test_time_is_split_at_midnight_and_outlives_its_job() -> None:
    log = training()
    log.ok(c.BeginCheckpoint(job_id="job-1", generation=1, step=5), at=150.0)
    log.ok(CANCEL, at=2 * DAY_S + 5.0)
    log.ok(c.RemoveJob(job_id="job-1"))
    assert log.state.project_totals["default"].days == {
        0: DayOfUse(2 * (DAY_S - 90)),
        1: DayOfUse(2 * DAY_S),
        2: DayOfUse(2 * 5),
    }
    assert decode_state(encode_state(log.state)) == log.state


def test_nothing_is_counted_below_its_level() -> None:
    log = training(Log(level=12))
    log.ok(CANCEL, at=200.0)
    assert log.state.project_totals["default"].days == {}


def test_clocks_that_disagree_add_nothing_and_the_oldest_days_go() -> None:
    held = Usage(slots=4, gpus=2)
    assert with_use({}, held, 100.0, 99.0) == {}
    days = with_use({0: DayOfUse(1)}, held, 0.0, 1e6 * DAY_S + 1)
    assert (len(days), days[10**6], 0 in days) == (MAX_DAYS, DayOfUse(4, 2), False)
