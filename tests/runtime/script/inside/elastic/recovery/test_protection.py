"""On GPUs and on request, a large state is copied only now and then, and a failure still changes no bit."""

from __future__ import annotations

import json
from typing import Any

import pytest

from distroml.runtime.script.inside.elastic.state.saving import STATE_FILE
from distroml.runtime.script.inside.elastic.state.snapshot import step_in
from tests.runtime.script.inside.elastic.conftest import Start, Undisturbed
from tests.runtime.script.inside.elastic.test_devices import MEASURED, SCRIPTS

pytestmark = pytest.mark.slow

LARGE = f"{SCRIPTS}:large"
ALWAYS, AUTO = "{}", json.dumps({"copy_every": "auto"})
strategies = pytest.mark.parametrize(
    "options",
    [AUTO, json.dumps({"copy_every": "auto", "strategy": "zero"})],
    ids=["replicated", "zero"],
)


def results(ranks: list[Any]) -> list[Any]:
    return [rank["result"] for rank in ranks]


@pytest.mark.integration("replicated")
@strategies
def test_a_failure_before_the_update_needs_no_earlier_copy(
    start: Start, undisturbed: Undisturbed, options: str
) -> None:
    job = start(3, LARGE, options)
    job.trap(1, "forward 4")
    first, _, last = ranks = job.finish()
    assert results(ranks) == results(undisturbed(3, LARGE, ALWAYS))
    assert (job.resumed[-1][0], job.started) == (4, 4)
    assert 3 not in first["copied"]
    assert min(first["sent"], last["sent"]) > 0.3 * (first["sent"] + last["sent"])


@pytest.mark.integration("replicated")
@strategies
def test_after_an_update_new_processes_repeat_the_steps_since_the_copy(
    start: Start, undisturbed: Undisturbed, options: str
) -> None:
    job = start(3, LARGE, options)
    job.trap(1, "end 4")
    assert results(job.finish()) == results(undisturbed(3, LARGE, ALWAYS))
    assert (job.resumed[-1][0], job.started) == (2, 6)


@strategies
def test_both_kinds_of_failure_on_gpus(start: Start, options: str) -> None:
    job = start(2, LARGE, options, on_gpus=True)
    job.trap(0, "end 3")
    job.trap(1, "forward 5")
    assert results(job.finish()) == results(start(2, LARGE, ALWAYS, on_gpus=True).finish())
    assert [step for step, _ in job.resumed] == [0, 2, 5]


def test_checksums_take_no_more_waits_or_memory_than_are_allowed(start: Start) -> None:
    for seen in start(2, MEASURED, json.dumps({"copy_every": 100}), on_gpus=True).finish():
        assert sum(seen["waits"].values()) <= 3, seen["waits"]
        assert seen["peak"] <= 6.25, "DDP's 6, and the scratch memory of a sum"


@pytest.mark.parametrize("strategy", ["data_parallel", "zero"])
def test_a_rank_that_missed_a_commit_without_a_copy(
    start: Start, undisturbed: Undisturbed, strategy: str
) -> None:
    job = start(3, LARGE, json.dumps({"copy_every": 4, "strategy": strategy}))
    job.trap(0, "missed commit")
    assert results(job.finish()) == results(undisturbed(3, LARGE, ALWAYS))
    assert (job.resumed[-1][0], job.started) == (1, 3)


def test_a_write_that_torch_does_not_count_is_noticed(
    start: Start, undisturbed: Undisturbed
) -> None:
    job = start(2, LARGE, AUTO, "hidden write")
    job.trap(1, "forward 4")
    assert results(job.finish()) == results(undisturbed(2, LARGE, ALWAYS, "hidden write"))
    assert job.resumed[-1][0] == 2


@pytest.mark.parametrize(
    ("manner", "copied"),
    [("", [0, 1, 2]), ("zeroing", [0, 1, 2, 4, 5]), ("no room", [0, 1, 2, 3, 4, 5])],
)
def test_only_loops_that_need_it_are_copied_after_every_step(
    undisturbed: Undisturbed, manner: str, copied: list[int]
) -> None:
    assert [rank["copied"] for rank in undisturbed(2, LARGE, AUTO, manner)] == [copied] * 2


@strategies
@pytest.mark.parametrize(("manner", "step"), [("early break", 4), ("late break", 2)])
def test_a_break_saves_the_newest_whole_state(
    start: Start, options: str, manner: str, step: int
) -> None:
    job = start(2, LARGE, options, manner)
    job.finish()
    assert step_in(job.folder / STATE_FILE) == step
    assert ("has step 2, not 4" in (job.folder / "log").read_text()) == (step == 2)


def test_by_default_only_a_loop_on_gpus_skips_copies(
    start: Start, undisturbed: Undisturbed
) -> None:
    script = f"{SCRIPTS}:large_without_break"
    job = start(2, script, on_gpus=True)
    on_gpus, on_cpus = job.finish(), undisturbed(2, script)
    assert (on_gpus[0]["copied"], on_cpus[0]["copied"]) == ([0, 1, 2], [0, 1, 2, 3, 4, 5])
    assert results(on_gpus) == results(on_cpus)
    assert "copy_every=1" in (job.folder / "log").read_text()


@pytest.mark.parametrize("on_gpus", [False, True])
def test_by_default_neither_a_failure_nor_a_break_after_the_update_loses_a_step(
    start: Start, on_gpus: bool
) -> None:
    job = start(2, LARGE, ALWAYS, "late break", on_gpus=on_gpus)
    job.trap(1, "end 3")
    job.finish()
    assert (job.resumed[-1][0], job.started) == (3, 3)
    assert step_in(job.folder / STATE_FILE) == 4
