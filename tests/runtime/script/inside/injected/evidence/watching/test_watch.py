"""The watch finds what is not finite in real trainings, is silent on healthy ones, and goes unnoticed."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.runtime.script.inside.injected.hooks.table import WATCH
from tests.standin import Host

pytestmark = pytest.mark.integration

FINDINGS = {
    "lost_weights": ["lost", 10, "nan", 9, 10, "all 5 trained parameters"],
    "lost_in_the_last_step": ["lost", None, "", 9, 10, "1 of 5 trained parameters, namely 1.bias"],
    "lost_between_looks": ["lost", 11, "nan", 1, 11, "4 of 5 trained parameters, first 0.weight"],
    "lost_to_infinity": ["lost", None, "", 9, 10, "1 of 5 trained parameters, namely 1.bias"],
    "lost_in_a_rest": ["lost", 10, "nan", 1, 10, "all 5 trained parameters"],
    "passing_loss": ["passing", 10, "nan", 10, None, ""],
    "skipped_for_ever": ["lasting", 10, "nan", 9, None, ""],
}
HEALTHY = (
    *("healthy", "skipped_by_the_script", "skipped_by_a_scaler"),
    *("skipped_by_a_fused_optimizer", "overflow_of_a_half_loss", "infinite_bound"),
)
UNNOTICED = (
    *("frames", "compiled", "compiled_ddp", "traced", "overridden"),
    *("swapped", "patched", "forked", "unmapped", "broken"),
)


def play(*names, **variables):
    command = [sys.executable, Path(__file__).with_name("scenarios.py"), *names]
    printed = subprocess.check_output(command, env=os.environ | variables, timeout=280)
    return dict(map(json.loads, printed.splitlines()))


@pytest.fixture(scope="module")
def runs():
    unwatched = (f"{name}:unwatched" for name in UNNOTICED)
    others = ("interrupts", "lost_beside_a_thread", "calls_in_a_rest", "listed")
    return play(*FINDINGS, *HEALTHY, *UNNOTICED, *unwatched, *others)


def test_the_first_bad_step_is_found(runs):
    found = {name: runs[name]["checks"][-1][1] for name in FINDINGS}
    assert found == FINDINGS


def test_values_that_are_read_late_from_a_gpu_give_the_same_steps(tmp_path):
    names = ("lost_weights", "lost_in_the_last_step", "passing_loss", "skipped_by_the_script")
    on_gpu = play(*names, **Host(tmp_path, 1).environ())
    assert [on_gpu[name]["checks"][-1][1] for name in names] == [*map(FINDINGS.get, names)]


@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_training_has_no_finding(runs, name):
    clear_steps, findings, _ = zip(*runs[name]["checks"], strict=True)
    assert not any(findings)
    assert clear_steps[-1] > 0 or name == "overflow_of_a_half_loss"


@pytest.mark.parametrize("name", UNNOTICED)
def test_a_script_sees_and_does_the_same_as_without_the_watch(runs, name):
    assert runs[name]["result"] == runs[f"{name}:unwatched"]["result"]
    assert all(runs[name]["result"])


def test_only_an_error_in_the_watch_turns_it_off(runs):
    assert [name for name, run in runs.items() if run["failure"]] == ["broken"]


def test_each_of_its_hooks_is_in_the_table(runs):
    assert runs["listed"]["result"] == sorted(WATCH.targets["observes"])


def test_a_finite_step_at_which_nothing_is_due_takes_few_calls(runs):
    calls = runs["calls_in_a_rest"]["result"]
    before_update = [name for name in calls if name.endswith("_update")]
    assert 0 < len(calls) - len(before_update) <= 8
    assert len(before_update) == 3


def test_no_exception_of_a_signal_handler_is_swallowed(runs):
    assert runs["interrupts"]["result"] == 300


def test_naming_a_bad_parameter_disturbs_no_other_thread(runs):
    assert runs["lost_beside_a_thread"]["result"] == [50]
    assert runs["lost_beside_a_thread"]["checks"][-1][1] == FINDINGS["lost_in_the_last_step"]
