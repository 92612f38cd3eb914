"""How a script's hang limit grows, and that it is bounded."""

import pytest

from distroml.model import ENDURANCE_S, Cause, FailureKind
from distroml.model import commands as c
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.runtime.coordinator.lifecycle.scripts import hang_limits
from distroml.runtime.coordinator.monitoring.hangs.deadlines import HangSettings
from tests.builders import Log, fail, form, members, running


def restarted(log, generation, **failure):
    log.ok(fail("job-1", generation, **failure))
    log.ok(form("job-1", generation + 1, members("a", "b")))
    log.ok(c.MarkRunning(job_id="job-1", generation=generation + 1, total_steps=0), at=1000.0)


@pytest.mark.parametrize(
    ("resume_step", "worked_s", "progress"),
    [(None, ENDURANCE_S, True), (None, ENDURANCE_S - 1, False), (5, ENDURANCE_S, False)],
)
def test_a_long_run_is_progress_only_if_steps_do_not_show_otherwise(
    resume_step, worked_s, progress
):
    log = running(Log(), script="python train.py")
    restarted(log, 1, highest_step=10)
    log.ok(c.MarkStepped(job_id="job-1", generation=2, stepped_at=0.0, resume_step=resume_step))
    assert log.state.jobs["job-1"].made_progress(10, 1000.0 + worked_s) is progress


def test_after_each_hang_a_script_may_wait_longer_up_to_the_ceiling():
    log, limits_s = running(Log(), script="python train.py"), []
    for generation in range(1, 5):
        settings = hang_limits(log.state.jobs["job-1"], HangSettings())
        limits_s.append(settings.script_floors * settings.floor_s)
        restarted(log, generation, cause=Cause(kind=FailureKind.HANG, code=CauseCode.STANDSTILL))
    assert limits_s == [30, 120, 480, 600]
