"""The pure decisions of ``--state-dir``, and what it learns from a scheduler."""

import time

import pytest

from distroml.errors import InvalidSpec
from distroml.launcher import options
from distroml.launcher.state import changes, failures, scheduler, timing
from distroml.launcher.state.timing import Cost
from distroml.model.jobs.evidence.sentences import GIVES_WAY, code_in
from distroml.runtime.script.inside.restore.rollback.kept.wire import Resumed


@pytest.mark.parametrize(
    ("before", "now", "said"),
    [
        ("t.py --lr 1 --seed 2", "t.py --lr 1 --seed 2", ""),
        ("t.py --lr=1", "t.py --lr 1", ""),
        ("t.py --lr 1 --seed 2", "t.py --lr 3 --seed 2", "'--lr 1' is now '--lr 3'"),
        ("t.py --shift -1 --amp", "t.py --shift -1", "'--amp' is gone"),
        ("t.py lr=1", "t.py lr=1 wd=2", "'wd=2' is new"),
        ("t.py", "u.py", "'t.py' is now 'u.py'"),
    ],
)
def test_changed_arguments_are_named(before, now, said):
    assert changes.in_arguments([before.split()], now.split()) == said


def test_a_host_may_have_the_arguments_of_any_earlier_host():
    assert not changes.in_arguments([["t.py", "--node", "0"], ["t.py", "--node", "1"]], ["t.py", "--node", "1"])  # fmt: skip


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("--state-every 1m t.py", "--state-every has no effect without --state-dir"),
        ("--accept-changes t.py", "--accept-changes has no effect without --state-dir"),
        ("--state-dir= t.py", "--state-dir is empty"),
    ],
)
def test_options_that_would_be_ignored_are_refused(line, said):
    with pytest.raises(InvalidSpec, match=said):
        options.parse(line.split(), {})


@pytest.mark.parametrize(
    ("error", "step", "code", "suspect"),
    [
        ("ValueError: loss 7", 50, "a", 40),
        ("ValueError: loss 7", 51, "a", None),
        ("ValueError: loss 7", 50, "b", None),
        ("KeyError: x", 50, "a", None),
        (f"It cannot be loaded. {GIVES_WAY}", 0, "b", 40),
    ],
)
def test_only_the_same_error_with_the_same_code_makes_a_state_suspect(error, step, code, suspect):
    first = failures.judge(None, None, "ValueError: loss 3", 50, Resumed(20, "a"))
    assert first.suspect_step is None
    assert (
        failures.judge(first, code_in(error), error, step, Resumed(40, code)).suspect_step
        == suspect
    )


def test_a_slow_write_is_rarer_begins_earlier_and_is_reported():
    fast, slow = Cost(2**30, 1.0, 2.0), Cost(2**36, 1.0, 60.0)
    assert timing.interval_s(None, fast) < timing.interval_s(None, slow)
    assert timing.interval_s(7.0, slow) == 7.0
    assert timing.lead_s(slow) > slow.total_s
    assert 0 < timing.patience_s(30, slow) < timing.patience_s(30, fast) <= 15
    assert "which fits into" in timing.outlook(fast, 30, has_deadline=False)
    assert "does not fit" in timing.outlook(slow, 30, has_deadline=False)


@pytest.mark.parametrize(
    ("printed", "left_s"),
    [("7 1-02:03:04", 93784), ("70 9:00\n7 0:59", 59), ("7 2:00:00", 7200), ("7 UNLIMITED", None)],
)
def test_slurm_is_asked_for_the_time_left(tmp_path, printed, left_s):
    (tmp_path / "squeue").write_text(f"#!/bin/sh\necho '{printed}'\n")
    (tmp_path / "squeue").chmod(0o755)
    environ = {"PATH": str(tmp_path), "SLURM_JOB_ID": "7", "SLURM_JOB_END_TIME": "1"}
    assert scheduler.time_left_s(environ) == left_s


def test_without_slurms_commands_its_variable_serves(tmp_path):
    end = str(int(time.time()) + 10**6)
    environ = {"PATH": str(tmp_path), "SLURM_JOB_ID": "7", "SLURM_JOB_END_TIME": end}
    assert scheduler.time_left_s(environ) == pytest.approx(10**6, rel=0.01)
    assert scheduler.time_left_s({}) is None
