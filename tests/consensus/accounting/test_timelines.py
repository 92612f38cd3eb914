"""What a job did when, recorded from the log alone, and as the API shows it."""

from __future__ import annotations

import random
from datetime import datetime

import msgspec
import pytest
from msgspec.structs import replace

from distroml.consensus.accounting import timelines
from distroml.consensus.state import decode_state, encode_state
from distroml.http.views.timelines import TimelineView, timeline_view
from distroml.model import JobStatus
from distroml.model import commands as c
from distroml.model.commands.pausing import PauseJob, ReleaseSlots, ResumeJob
from distroml.model.levels import Feature
from tests.builders import Log, commit, fail, form, imports, members, node, submit
from tests.consensus.accounting.test_timesheets import CANCEL, NODE_LOST, start, training


def shown(log: Log, now: float = 1000.0) -> TimelineView:
    return timeline_view(log.job(), now)


def seconds(timestamp: str | None) -> float | None:
    return None if timestamp is None else datetime.fromisoformat(timestamp).timestamp()


def parts(view: TimelineView) -> list[tuple[str, float | None, float | None]]:
    return [(one.part, seconds(one.began_at), seconds(one.ended_at)) for one in view.periods]


def places(view: TimelineView) -> dict[int, list[str]]:
    """The node of each rank in each generation, as a client derives it."""
    nodes: dict[int, str] = {}
    found = {}
    for generation in view.generations:
        for one in generation.placed:
            nodes |= dict.fromkeys(range(one.first_rank, one.last_rank + 1), one.node)
        found[generation.number] = [nodes[rank] for rank in range(generation.world_size)]
    return found


def runs(log: Log, generation: int, at: float) -> None:
    log.ok(c.MarkRunning(job_id="job-1", generation=generation, total_steps=1000), at=at)


def test_a_life_with_a_failure_a_move_and_a_pause() -> None:
    log = training()
    log.ok(fail("job-1", 1, cause=NODE_LOST, observed_at=198.0, reason="b is lost"), at=200.0)
    log.ok(form("job-1", 2, members("a", "a"), resume_step=10), at=205.0)
    runs(log, 2, 210.0)
    log.ok(form("job-1", 3, members("a", "b"), planned=True), at=300.0)
    runs(log, 3, 305.0)
    log.ok(PauseJob(job_id="job-1"), at=390.0)
    log.ok(ReleaseSlots(job_id="job-1", generation=3, step=80, ran_s=1.0, kept="saved"), at=400.0)
    log.ok(ResumeJob(job_id="job-1"), at=500.0)
    view = shown(log)
    assert parts(view) == [
        ("queued", 60, 90),
        ("starting", 90, 100),
        ("training", 100, 200),
        ("waiting", 200, 205),
        ("recovering", 205, 210),
        ("training", 210, 305),
        ("training", 305, 400),
        ("paused", 400, 500),
        ("queued", 500, None),
    ]
    assert places(view) == {1: ["a", "b"], 2: ["a", "a"], 3: ["a", "b"]}
    ends = [one.ended_because for one in view.generations]
    assert ends == ["b is lost", "generation 3", "paused on request; saved"]
    assert [(one.node, one.lost_s) for one in view.failures] == [("b", 12)]
    assert view.goodput == pytest.approx((300 - 12) / 310)
    assert not any(one.inferred for one in view.periods)


def test_each_failure_has_its_own_cost_and_the_last_one_ends_the_job() -> None:
    log = training()
    log.ok(fail("job-1", 1, observed_at=200.0, highest_step=100), at=200.0)
    start(log, 2, 200.0, resume_step=50)
    end = c.FinishRun(
        job_id="job-1",
        generation=2,
        status=JobStatus.FAILED,
        reason="gave up",
        cause=NODE_LOST,
        observed_at=297.0,
    )
    log.ok(end, at=300.0)
    view = shown(log)
    assert [one.lost_s for one in view.failures] == [10 + 50, 3]
    assert (parts(view)[-1], seconds(view.as_of)) == (("training", 210, 300), 300)
    assert view.generations[-1].ended_because == "gave up"


def test_a_job_that_only_waits_takes_no_room() -> None:
    log = Log()
    log.ok(submit(), at=60.0)
    assert log.job().timeline is None
    assert (parts(shown(log)), shown(log).goodput) == ([("queued", 60, None)], None)
    log.ok(imports("job-2", 5))
    assert timeline_view(log.job("job-2"), 1000.0).periods == []


def test_checkpoints_outlast_their_files() -> None:
    log = training()
    for step in range(1, 71):
        log.ok(c.BeginCheckpoint(job_id="job-1", generation=1, step=step), at=100.0 + step)
        log.ok(commit(step), at=100.5 + step)
    job = replace(log.job(), checkpoints=log.job().checkpoints[::69])
    view = timeline_view(job, 1000.0)
    assert [one.step for one in view.checkpoints] == [1, *range(7, 71)]
    assert [one.step for one in view.checkpoints if one.kept] == [1, 70]
    assert len(view.periods) == 3


def test_what_came_of_a_scripts_restart_is_added() -> None:
    log = training(script="python train.py")
    log.ok(fail("job-1", 1, observed_at=200.0), at=200.0)
    start(log, 2, 200.0)
    log.ok(c.MarkFirstStep(job_id="job-1", generation=2, stepped_at=213.0), 214.0)
    log.ok(c.MarkStepped(job_id="job-1", generation=2, stepped_at=213.0, resume_step=5), 214.0)
    assert shown(log).periods[-2].reason.endswith("it resumed from step 5")


def test_a_script_without_a_step_is_shown_as_starting_until_that_is_unlikely() -> None:
    log = training(script="python train.py")
    view = shown(log, 200.0)
    assert (view.periods[-1].part, view.seconds["training"]) == ("starting", 0)
    assert shown(log, 1000.0).periods[-1].part == "training"


def test_a_clock_that_is_behind_turns_nothing_around() -> None:
    log = training()
    log.ok(fail("job-1", 1, observed_at=10.0), at=20.0)
    assert parts(shown(log))[-2:] == [("training", 100, 100), ("waiting", 100, None)]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("ranks", "failures", "shuffled"), [(4, 1000, True), (1024, 100, False), (1024, 10, True)]
)
def test_timeline_stays_small_and_correct_under_many_failures(
    ranks: int, failures: int, shuffled: bool
) -> None:
    log, draw, names = Log(), random.Random(ranks), [f"node-{n:03}" for n in range(128)]
    for name in names:
        log.ok(node(name, slots=1024))
    log.ok(submit(workers=ranks))
    nodes, truth = [names[rank // 8] for rank in range(ranks)], {}
    for number in range(1, failures + 1):
        nodes[draw.randrange(ranks)] = draw.choice(names)
        if shuffled:
            draw.shuffle(nodes)
        truth[number] = nodes[: ranks - draw.randrange(3)]
        log.ok(form("job-1", number, members(*truth[number])))
        runs(log, number, log.sequence)
        log.ok(fail("job-1", number, reason="why " * 1000))
    view = shown(log)
    assert view.dropped_periods + len(view.periods) == 1 + 3 * failures
    assert view.dropped_periods
    assert len(view.periods) <= timelines.MAX_PERIODS
    assert failures in places(view)
    assert places(view).items() <= truth.items()
    assert len(msgspec.msgpack.encode(log.job().timeline)) < 50_000
    assert decode_state(encode_state(log.state)) == log.state


def test_before_the_upgrade_incidents_tell_what_they_can() -> None:
    log = training(Log(level=Feature.TIMELINES - 1))
    log.ok(fail("job-1", 1, observed_at=200.0), at=200.0)
    start(log, 2, 205.0, resume_step=10)
    assert log.job().timeline is None
    log.state = replace(log.state, level=Feature.TIMELINES)
    log.ok(CANCEL, at=300.0)
    view = shown(log)
    assert parts(view) == [
        ("queued", 60, 90),
        ("training", 90, 200),
        ("waiting", 200, 205),
        ("recovering", 205, 215),
        ("training", 215, 300),
    ]
    assert [one.inferred for one in view.periods] == [True] * 4 + [False]
    assert (places(view), view.failures[0].lost_s) == ({2: ["a", "b"]}, None)


def test_nothing_is_made_up_where_old_incidents_are_gone() -> None:
    log = training(Log(level=Feature.TIMELINES - 1))
    for number in range(1, 21):
        log.ok(fail("job-1", number), at=number * 200.0)
        start(log, number + 1, number * 200.0 + 5)
    log.ok(CANCEL, at=5000.0)
    view = shown(log)
    assert parts(view)[3:5] == [("recovering", 205, 215), ("waiting", 1200, 1205)]
    assert parts(view)[-1] == ("training", 4015, 5000)
    assert places(view) == {21: ["a", "b"]}
