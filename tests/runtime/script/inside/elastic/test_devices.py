"""Elastic runs on the stand-in for GPUs."""

from __future__ import annotations

import json
import shutil

import pytest

from distroml.runtime.script.inside.elastic.recovery.agreement import SAVED
from distroml.runtime.script.inside.elastic.state.saving import STATE_FILE
from tests.runtime.script.inside.elastic.conftest import Start, Undisturbed

pytestmark = pytest.mark.slow

SCRIPTS = "tests.runtime.script.inside.elastic.device_scripts"
IRREGULAR, MEASURED = f"{SCRIPTS}:irregular", f"{SCRIPTS}:measured"
OPTIONS = {
    "replicated": {},
    "zero": {"strategy": "zero"},
    "bf16": {"compression": "bf16"},
    "powersgd": {"compression": {"method": "powersgd", "copy_every_n_steps": 1}},
}


@pytest.mark.parametrize("kind", OPTIONS)
def test_kills_leave_the_bits_of_the_cpu(start: Start, undisturbed: Undisturbed, kind: str) -> None:
    options = json.dumps(OPTIONS[kind])
    job = start(3, IRREGULAR, options, on_gpus=True)
    job.trap(1, "within 1")
    job.trap(0, "end 5")
    assert job.finish() == undisturbed(3, IRREGULAR, options)
    assert ([step for step, _ in job.resumed], job.started) == ([0, 1, 5], 5)


@pytest.mark.integration
def test_wrong_expectations_of_a_backward_pass_change_no_bit(
    start: Start, undisturbed: Undisturbed
) -> None:
    assert start(2, IRREGULAR, on_gpus=True).finish() == undisturbed(2, IRREGULAR)


def test_a_rank_in_doubt_keeps_both_versions(start: Start, undisturbed: Undisturbed) -> None:
    options = json.dumps(OPTIONS["zero"])
    job = start(3, IRREGULAR, options, on_gpus=True)
    job.trap(0, "missed vote")
    assert job.finish() == undisturbed(3, IRREGULAR, options)


def test_an_error_within_backward_is_reported_although_others_wait_for_its_gradients(
    start: Start, undisturbed: Undisturbed
) -> None:
    options = json.dumps(OPTIONS["zero"])
    job = start(3, IRREGULAR, options, on_gpus=True)
    job.trap(1, "error 5")
    assert job.live_a_generation() == [{}, {"error": "OutOfMemoryError: no room"}, {}]
    assert job.finish() == undisturbed(3, IRREGULAR, options)


@pytest.mark.parametrize("saved_on_gpus", [False, True])
def test_a_file_opens_on_another_device(
    start: Start, undisturbed: Undisturbed, saved_on_gpus: bool
) -> None:
    first = start(2, IRREGULAR, "{}", "3", on_gpus=saved_on_gpus)
    first.finish()
    second = start(2, IRREGULAR, on_gpus=not saved_on_gpus)
    shutil.copy(first.folder / STATE_FILE, second.folder)
    assert second.finish() == undisturbed(2, IRREGULAR)
    assert second.resumed == [(3, SAVED)]


@pytest.mark.parametrize(("kind", "most_waits"), [("replicated", 3), ("zero", 4)])
def test_memory_and_waits_are_limited_also_after_a_recovery(
    start: Start, kind: str, most_waits: int
) -> None:
    job = start(2, MEASURED, json.dumps(OPTIONS[kind]), on_gpus=True)
    job.trap(1, "end 2")
    under_ddp = start(2, MEASURED, "ddp", on_gpus=True).finish()
    for seen, of_ddp in zip(job.finish(), under_ddp, strict=True):
        assert seen["digest"] == of_ddp["digest"]
        assert seen["peak"] <= min(6, of_ddp["peak"])
        assert sum(seen["waits"].values()) <= most_waits, seen["waits"]
        assert seen["early_sums"] >= 10, "of 13 buckets, before the last gradient"
        assert seen["error_handling"] == "0", "or NCCL's watchdog ends survivors"
