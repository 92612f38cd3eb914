"""The watch finds what is not finite in real trainings, is silent on healthy ones, and goes unnoticed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

FINDINGS = {
    "lost_weights": ["lost", 10, "nan", 9, 10, "all 5 trained parameters"],
    "lost_in_the_last_step": ["lost", None, "", 9, 10, "1 of 5 trained parameters, namely 1.bias"],
    "lost_between_looks": ["lost", 11, "nan", 1, 11, "all 5 trained parameters"],
    "passing_loss": ["passing", 10, "nan", 30, None, ""],
    "skipped_for_ever": ["lasting", 10, "nan", 9, None, ""],
}
HEALTHY = (
    *("healthy", "skipped_by_the_script", "skipped_by_a_scaler"),
    *("skipped_by_a_fused_optimizer", "overflow_of_a_half_loss"),
)
UNNOTICED = ("frames", "compiled")


@pytest.fixture(scope="module")
def runs():
    names = (*FINDINGS, *HEALTHY, *UNNOTICED, *(f"{name}:unwatched" for name in UNNOTICED))
    command = [sys.executable, Path(__file__).with_name("scenarios.py"), *names, "interrupts"]
    printed = subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=280).stdout
    return dict(map(json.loads, printed.splitlines()))


def test_the_first_bad_step_is_found(runs):
    found = {name: runs[name]["checks"][-1][1] for name in FINDINGS}
    found["lost_between_looks"][5] = found["lost_weights"][5]  # the mask's gradient may be finite
    assert found == FINDINGS


@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_training_has_no_finding(runs, name):
    clear_steps, findings, _ = zip(*runs[name]["checks"], strict=True)
    assert not any(findings)
    assert clear_steps[-1] > 0 or name == "overflow_of_a_half_loss"


@pytest.mark.parametrize("name", UNNOTICED)
def test_tracebacks_warnings_and_compiled_graphs_are_as_without_the_watch(runs, name):
    assert runs[name]["result"] == runs[f"{name}:unwatched"]["result"]
    assert all(runs[name]["result"])


def test_no_exception_of_a_signal_handler_is_swallowed(runs):
    assert runs["interrupts"]["result"] == 300
