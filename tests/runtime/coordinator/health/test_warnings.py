"""A script's warnings name a rank only on evidence, come once, and change nothing."""

import pytest
from msgspec.structs import replace

from distroml.model import JobStatus
from distroml.model.jobs.evidence.warnings import Course, NotFinite, Numerics, Pace
from distroml.model.layout.script_facts import ScriptFact
from distroml.runtime.coordinator.health.warnings import first_not_finite, slow_ranks
from distroml.runtime.inspection.verdicts.explaining import verdict_on
from tests.runtime.coordinator.scenes import Scene, names


def found(loss_step, weights_step=None, course=Course.LOST, finite_step=3, **fields):
    finding = NotFinite(course, loss_step, "nan", finite_step, weights_step, "all 2 parameters")
    clear_step = (loss_step or weights_step + 1) - 1
    return Numerics(clear_step=clear_step, finding=finding, is_settled=True, **fields)


def pace(own_s, step_s=1.0, **fields):
    return replace(Pace(step_s, own_s, 0, 0, own_s, step_s - own_s, True, False), **fields)


def training():
    scene = Scene("a", "b").running(*"aab", script="python train.py")
    scene.train()
    return scene


def reports(scene, field, *values):
    for rank, value in enumerate(values):
        scene.change(rank, script=ScriptFact(**{field: value}))
    return names(scene.step())


def verdicts(scene):
    return [verdict_on(scene.job(), incident) for incident in scene.job().all_incidents]


CLEAR, BEHIND = Numerics(clear_step=20), Numerics(clear_step=9)
PASSED = found(10, None, Course.PASSING, 11)
LOST = ", and the weights are no longer finite"
SUMMARIES = {
    f"the loss became NaN at step 10 on rank 2 on host b{LOST}": (
        (2,), [found(11, 11), CLEAR, found(10, 10)]
    ),
    f"the loss became NaN at step 110 on all ranks at once{LOST}": (
        (), [found(10, 10, offset=100), found(10, 10), found(10, 10)]
    ),
    f"the loss became NaN at step 10{LOST}": ((), [found(10, 10, is_overdue=True), CLEAR, BEHIND]),
    f"the loss became NaN at step 15 on rank 1 on host a{LOST}": (
        (1,), [replace(PASSED, clear_step=15), found(15, 15), CLEAR]
    ),
    "the weights stopped being finite between steps 4 and 9": (
        (), [found(10, 9), found(11, 9), found(None, 9, is_overdue=True)]
    ),
    "the loss was NaN at step 10 on rank 0 on host a, but the weights stayed finite": (
        (0,), [PASSED, CLEAR, CLEAR]
    ),
    "the loss has been NaN since step 10 on all ranks at once": (
        (), [found(10, None, Course.LASTING)] * 3
    ),
}  # fmt: skip


@pytest.mark.parametrize("summary", SUMMARIES)
def test_the_first_values_that_were_not_finite_are_named_once(summary):
    scene, (ranks, numerics) = training(), SUMMARIES[summary]
    nodes = scene.log.state.nodes
    assert reports(scene, "numerics", *numerics) == ["RecordAnomaly"]
    assert reports(scene, "numerics", *numerics) == []
    (verdict,) = verdicts(scene)
    assert (verdict.kind, verdict.summary, verdict.ranks) == ("not_finite", summary, ranks)
    assert (scene.job().status, scene.log.state.nodes) == (JobStatus.RUNNING, nodes)


def test_a_warning_waits_for_the_other_ranks_and_for_a_finding_that_stands():
    assert first_not_finite({0: found(10, 10), 1: BEHIND}, 2, is_over=False) is None
    assert first_not_finite({0: replace(PASSED, is_settled=False)}, 1, is_over=False) is None


def test_lost_weights_are_news_after_a_loss_that_passed_but_not_after_lost_weights():
    scene = training()
    for numerics in (PASSED, found(15, 15), found(17, 17), found(18, None, Course.PASSING)):
        reports(scene, "numerics", numerics, CLEAR, CLEAR)
    assert [incident.cause.step for incident in scene.job().all_incidents] == [10, 15]
    assert scene.job().not_finite_step == 10


def test_a_warning_of_the_last_step_is_recorded_before_the_job_finishes():
    scene = training()
    for rank in range(3):
        scene.finish(rank)
    assert reports(scene, "numerics", found(100, 100)) == ["RecordAnomaly", "FinishRun"]
    assert (scene.job().status, len(verdicts(scene))) == (JobStatus.COMPLETED, 1)


def test_each_slow_rank_is_named_once_with_its_cause():
    scene, fast = training(), pace(0.2)
    nodes = scene.log.state.nodes
    for step, paces in enumerate(
        [(fast, fast, pace(0.9, loading_s=0.7))] * 2 + [(pace(0.7, computing_s=0.6), fast, fast)]
    ):
        scene.train(step=50 + step)
        reports(scene, "pace", *paces)
    assert [verdict.summary for verdict in verdicts(scene)] == [
        "rank 2 on host b keeps the others waiting for 70% of each step: slow data loading",
        "rank 0 on host a keeps the others waiting for 50% of each step: slower or more computation",
    ]
    assert (scene.job().status, scene.log.state.nodes) == (JobStatus.RUNNING, nodes)


NOT_SLOW = {
    "a small difference": (pace(0.6), pace(0.95)),
    "a scheduler's noise": (pace(0.001, 0.008), pace(0.007, 0.008)),
    "taking turns": (pace(0.2), pace(0.9, least_own_s=0.2)),
    "the stages of a pipeline": (pace(0.2, has_loss=False), pace(0.9)),
    "ranks that do not wait": (pace(0.2, least_waiting_s=0), pace(0.9)),
    "ranks that are not in lockstep": (pace(0.1, 0.3), pace(0.9)),
}


@pytest.mark.parametrize("case", NOT_SLOW)
def test_no_rank_is_slow_for(case):
    assert slow_ranks(dict(enumerate(NOT_SLOW[case]))) is None


def test_all_ranks_of_a_slow_host_are_named():
    assert slow_ranks(dict(enumerate([pace(0.2)] * 8 + [pace(0.9)] * 8))).ranks == (*range(8, 16),)
