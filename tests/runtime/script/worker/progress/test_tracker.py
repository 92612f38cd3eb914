"""Which step a script is at, and to which steps its metrics belong."""

import math
from unittest.mock import Mock

import pytest

from distroml.errors import DistroMLError
from distroml.model.reports import StepTiming
from distroml.runtime.script.inside.injected.line import PIPE, Line
from distroml.runtime.script.inside.injected.rank import Rank
from distroml.runtime.script.inside.log import log
from distroml.runtime.script.worker.progress.metrics import Reading
from distroml.runtime.script.worker.progress.pipe import (
    Loaded,
    Logged,
    ProgressPipe,
    Saved,
    Stepped,
)
from distroml.runtime.script.worker.progress.resuming import restart_outcome
from distroml.runtime.script.worker.progress.tracker import ScriptProgress, Source


def recorded(progress):
    return {record.step: record.values for record in progress.records(0.0)}


@pytest.mark.parametrize(
    ("told", "resumed", "step"),
    [
        ([Loaded(5), Stepped(1.0, 41), Stepped(2.0)], 40, 42),
        ([Loaded(5), Stepped(1.0), Stepped(2.0)], 20, 22),
        ([Loaded(5), Stepped(1.0, 1)], 20, 21),
        ([Stepped(1.0), Logged(31, "loss", 1.0), Stepped(2.0)], None, 32),
        ([Stepped(1.0), Stepped(2.0)], None, 2),
    ],
    ids=["adam", "sgd from the save that it loads", "weights only", "as it says", "from scratch"],
)
def test_a_script_that_starts_again_goes_on_counting(told, resumed, step):
    progress = ScriptProgress({5: 20, 6: 30}, restarted=True)
    progress.apply_messages(told, 2.0)
    assert (progress.resume_step, progress.step) == (resumed, step)
    progress.apply_messages([Saved(7)], 3.0)
    assert progress.saves[7] == step


@pytest.mark.parametrize(
    ("told", "has_files", "said"),
    [
        ([Stepped(1.0, 41)], True, "resumed from step 40"),
        ([Loaded(5), Stepped(1.0)], True, "resumed from step 20"),
        ([Stepped(1.0, 1)], False, "started over at step 0: the working directory has no save"),
        ([Stepped(1.0, 1)], True, "started over at step 0, according to its optimizer, although"),
        ([Loaded(99), Stepped(1.0, 1)], True, "the optimizer started over"),
        ([Stepped(1.0)], True, "it is not known"),
        ([], False, "it is not known"),
    ],
)
def test_a_restart_says_what_came_of_it_and_no_more_than_is_known(told, has_files, said):
    progress = ScriptProgress({5: 20}, restarted=True)
    progress.apply_messages(told, 2.0)
    assert restart_outcome(progress, has_files=has_files).startswith(said)


def test_processes_of_one_script_make_their_steps_together():
    progress = ScriptProgress()
    progress.apply_messages([Stepped(1.0, None, pid) for pid in (7, 8, 8, 7, 7, 8)], 1.0)
    assert progress.step == 3


def test_printed_values_never_replace_logged_ones():
    progress = ScriptProgress()
    progress.apply_messages([Stepped(1.0), Logged(None, "loss", 0.123456)], 1.0)
    progress.read(Source.LINES, [Reading(None, {"loss": 0.12, "lr": 0.1})], 1.0)
    assert recorded(progress) == {1: {"loss": 0.123456, "lr": 0.1}}


def test_without_steps_no_value_replaces_another():
    progress = ScriptProgress()
    progress.apply_messages([Logged(None, "score", 5.0), Logged(None, "score", 6.0)], 1.0)
    assert recorded(progress) == {0: {"score": 5.0}, 1: {"score": 6.0}}


def test_each_metric_keeps_its_order_and_ends_with_its_highest_step():
    progress = ScriptProgress()
    scores = [Logged(step, "score", float(step)) for step in (3, 9, 6)]
    progress.apply_messages([Logged(9, "loss", 0.1), *scores], 1.0)
    assert [one.step for one in progress.records(0.0) if "score" in one.values] == [3, 9, 6]
    assert progress.latest == {"loss": 0.1, "score": 9.0}


def test_a_last_value_without_a_step_is_the_result():
    progress = ScriptProgress()
    progress.apply_messages(
        [Stepped(1.0), Logged(4096, "loss", 0.5), Logged(None, "loss", 0.4)], 1.0
    )
    assert progress.latest == {"loss": 0.4}


def test_a_step_with_many_metrics_takes_several_records():
    progress = ScriptProgress()
    progress.apply_messages([Logged(1, f"layer_{number}", 0.0) for number in range(150)], 1.0)
    assert [len(one.values) for one in progress.records(0.0)] == [64, 64, 22]


def test_two_optimizers_make_one_step_and_nan_arrives(tmp_path):
    pipe, progress = ProgressPipe(tmp_path / PIPE), ScriptProgress()
    rank = Rank(str(tmp_path), Line(str(tmp_path)), None, boundaries := Mock())
    for optimizer in [object(), object()] * 3:
        rank._after_step(optimizer)
    (tmp_path / PIPE).write_bytes(b"\xff not ours\n")
    rank.log({"loss": math.nan, "norm": -math.inf}, None)
    progress.apply_messages(pipe.read(), 0.0)
    pipe.close()
    assert repr(recorded(progress)) == "{3: {'loss': nan, 'norm': -inf}}"
    assert boundaries.pass_one.call_count == 3


def test_log_checks_its_values_outside_of_a_job_too():
    log({"val/loss": 1}, step=3, accuracy=0.5)
    with pytest.raises(DistroMLError, match="'loss' = 'high'"):
        log(loss="high")
    with pytest.raises(DistroMLError, match=r"step=1\.5"):
        log(loss=1, step=1.5)


def test_a_wait_for_data_is_a_metric_of_its_step_and_no_part_of_the_slowest():
    progress = ScriptProgress()
    progress.waited(7.0)
    progress.apply_messages([Stepped(10.0), Stepped(11.0)], 11.0)
    for _ in range(3):
        progress.waited(100.0)
        progress.apply_messages([], 300.0)
    progress.apply_messages([Stepped(313.0)], 313.0)
    assert recorded(progress) == {1: {"data_wait": 7}, 2: {"data_wait": 0}, 3: {"data_wait": 300}}
    assert (progress.timing.slowest_s, progress.timing.data_wait_s) == (2.0, 30.0)


def test_the_timing_of_an_elastic_loop_gets_its_waits():
    own = StepTiming(step_s=9, data_s=0, compute_s=9, communication_s=0, idle_s=0, slowest_s=101)
    progress = ScriptProgress()
    progress.follow(40, 1.0)
    progress.follow(41, 2.0)
    assert progress.with_waits(own) == own
    assert not recorded(progress)
    progress.waited(100.0)
    progress.follow(42, 103.0)
    assert progress.with_waits(own).slowest_s == 1.0
    assert recorded(progress) == {42: {"data_wait": 100}}
