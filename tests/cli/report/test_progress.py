"""What a watched job looks like after each kind of event."""

from __future__ import annotations

import math

import pytest

from distroml.cli.commands.watch import ending
from distroml.cli.report.progress import JobProgress, clock, loss, rate, render
from tests.cli.api import job


def progress() -> JobProgress:
    return JobProgress(job("job-1"))


def state(status: str, reason: str = "r", generation: int = 2) -> dict[str, object]:
    return {"type": "state", "status": status, "reason": reason, "generation": generation}


def metric(step: int, generation: int = 1, **more: object) -> dict[str, object]:
    return {"type": "metric", "step": step, "epoch": 1, "generation": generation, "rank": 0, "at": "t", **more}  # fmt: skip


def resource(*steps: int, phase: str = "TRAINING") -> dict[str, object]:
    workers = [{"rank": r, "node": "b", "phase": phase, "step": s} for r, s in enumerate(steps)]
    return {"type": "resource", "workers": workers, "total_steps": 20, "eta_s": 61.0, "epoch": 0}


def test_metrics_move_the_job_on() -> None:
    one = progress()
    one.apply(metric(8, loss=0.125))
    facts = one.facts()
    assert (facts["step"], facts["loss"], facts["epoch"]) == ("8/10", "0.1250", "1")


def test_a_loss_that_is_no_number_is_shown_as_that() -> None:
    one = progress()
    for which, shown in (("NaN", "nan"), ("Infinity", "inf"), ("-Infinity", "-inf")):
        one.apply(metric(8, loss=None, not_finite={"loss": which}))
        assert one.facts()["loss"] == shown
    one.apply(metric(8, loss=None, not_finite=3.0))  # an older node, and a metric of the user's
    assert one.facts()["loss"] == "nan"
    result = {"metrics": {"loss": None, "accuracy": 0.5}, "not_finite": {"loss": "Infinity"}}
    assert ending({**one.job, "status": "COMPLETED", "result": result}) == (
        "COMPLETED: loss inf, accuracy 0.5"
    )


def test_steps_that_are_told_again_do_not_take_the_job_back() -> None:
    one = progress()
    one.apply(metric(9))
    one.apply(state("RUNNING", generation=2))
    one.apply(metric(6, generation=2))  # of a rank that took over what the last one told
    assert one.facts()["step"] == "9/10"
    one.apply(metric(10, generation=2))
    one.apply(metric(12, generation=1))  # of a node that was away
    assert one.facts()["step"] == "10/10"


def test_a_job_goes_back_with_a_reason() -> None:
    one = progress()
    one.apply(resource(3, 3))  # an older report of the same generation
    one.apply(state("RUNNING", generation=2))
    one.apply(resource(2, 2, phase="RESTORING"))
    assert one.facts()["step"] == "5/20"
    one.apply(resource(2, 3))
    assert one.facts()["step"] == "3/20"
    assert one.changes[-1] == ("RUNNING", "the restart resumes from an earlier step")
    one.apply(metric(4, generation=2))
    assert one.facts()["step"] == "4/20"


def test_resources_tell_workers_and_time_left() -> None:
    one = progress()
    one.apply(resource(5, phase="RESTORING"))
    assert one.workers() == ["0 on b (RESTORING)"]
    assert one.facts()["eta"] == "1:01"
    assert "1 RESTORING" in one.line()


def test_a_job_that_waits_says_for_what_as_it_changes() -> None:
    one = progress()
    one.apply(state("QUEUED", "waiting to be scheduled"))
    resources = {"type": "resource", "workers": [], "total_steps": None, "eta_s": None, "epoch": 0}
    for free in (0, 1):
        one.apply({**resources, "reason": f"needs 2 slots; {free} of 2 are free"})
    assert list(one.changes)[1:] == [("QUEUED", "needs 2 slots; 1 of 2 are free")]


def test_recoveries_are_news_and_checkpoints_are_not() -> None:
    one = progress()
    for status in ("CHECKPOINTING", "RUNNING", "RECOVERING", "STARTING", "RUNNING"):
        one.apply(state(status))
    told = [status for status, _ in one.changes]
    assert told == ["RUNNING", "RECOVERING", "STARTING", "RUNNING"]
    one.apply(state("CHECKPOINTING"))
    assert one.status == "CHECKPOINTING"
    one.apply({"type": "checkpoint", "event": "committed", "step": 50})
    assert one.facts()["checkpoint"] == "step 50"
    one.apply({"type": "checkpoint", "event": "abandoned", "step": 60})
    assert one.facts()["checkpoint"] == "step 50"


def test_the_picture_has_all_parts_and_nothing_that_steers_the_terminal() -> None:
    from rich.console import Console

    one = progress()
    one.apply(state("RECOVERING", "worker 2 said \x1b[2J"))
    console = Console(width=100, record=True, file=open("/dev/null", "w"))  # noqa: SIM115
    console.print(render(one))
    text = console.export_text()
    for part in ("job-1", "step 5/10", "0 on a (TRAINING)", "RECOVERING", "worker 2 said"):
        assert part in text
    assert "\x1b" not in text


def picture(one: JobProgress) -> str:
    from rich.console import Console

    console = Console(width=40, record=True, file=open("/dev/null", "w"))  # noqa: SIM115
    console.print(render(one))
    return console.export_text()


def test_a_run_that_is_complete_before_its_last_step_shows_as_done() -> None:
    done = progress()
    assert picture(done).count("━") == 20
    done.refresh({**done.job, "status": "COMPLETED", "outcome": "COMPLETED", "eta_s": None})
    assert done.facts()["step"] == "5/10"
    assert "eta" not in done.facts()
    assert picture(done).count("━") == 40


def test_steps_without_a_total() -> None:
    one = JobProgress({**job("job-1"), "total_steps": None})
    assert one.facts()["step"] == "5/?"
    assert "job-1" in picture(one)


def test_a_stopped_job_shows_as_that() -> None:
    one = progress()
    one.apply({**state("CANCELLED", "stopped on request"), "outcome": "STOPPED"})
    assert (one.status, one.changes[-1]) == ("STOPPED", ("STOPPED", "stopped on request"))


def test_durations() -> None:
    assert [clock(s) for s in (0.4, 59.6, 3600, 3725)] == ["0:00", "1:00", "1:00:00", "1:02:05"]


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (2.30259, "2.3026"),
        (0.0, "0.0000"),
        (0.00003, "3.00e-05"),
        (-4e-9, "-4.00e-09"),
        (math.nan, "nan"),
        (-math.inf, "-inf"),
    ],
)
def test_a_small_loss_is_not_shown_as_none(value: float, shown: str) -> None:
    assert loss(value) == shown


@pytest.mark.parametrize(
    ("value", "shown"), [(1245.4, "1245"), (0.25, "0.25"), (0.0, "0"), (math.nan, "nan")]
)
def test_a_slow_model_has_a_rate(value: float, shown: str) -> None:
    assert rate(value) == shown


def test_a_script_shows_how_ready_its_standby_is_and_what_that_costs() -> None:
    waiting = [{"ready": ready, "memory_bytes": 100 << 20} for ready in (True, False)]
    workers = [{"standby": one} for one in (*waiting, None)]
    script = job("job-1") | {"spec": {"script": "t.py", "standby": True}, "workers": workers}
    assert JobProgress(script).facts()["standby"] == "1 of 3 ready, 200.0 MiB"
    waiting[0] |= {"is_warm": True, "memory_bytes": 900 << 20}
    assert JobProgress(script).facts()["standby"] == "1 of 3 ready, 1 warm, 1000.0 MiB"


def test_a_job_that_waits_for_data_says_so_and_why() -> None:
    one = progress()
    assert "data_wait" not in one.facts()
    fed = {"rank": 0, "node": "a", "phase": "TRAINING", "timing": {"data_wait_s": 0.012}}
    one.job["workers"] = [fed]
    assert one.facts()["data_wait"] == "12 ms/step"
    one.job["workers"].append(fed | {"rank": 1, "data_waiting_s": 75.2, "data_problem": "HTTP 503"})
    assert "data_wait 1:15 so far (rank 1: HTTP 503)" in one.line()
