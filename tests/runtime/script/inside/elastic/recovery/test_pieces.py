"""Elastic runs with ``zero`` and compression."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest
import torch
from torch import nn

from distroml import elastic
from distroml.errors import DistroMLError, InvalidSpec
from distroml.runtime.script.inside.elastic.recovery.agreement import SAVED, SCRATCH
from distroml.runtime.script.inside.elastic.state.snapshot import step_in
from tests.runtime.script.inside.elastic.conftest import Start, Undisturbed
from tests.runtime.script.inside.elastic.ranks import Ranks

pytestmark = pytest.mark.slow

ZERO = json.dumps({"strategy": "zero"})
POWERSGD = json.dumps({"compression": "powersgd"})


def copied(every: int) -> str:
    return json.dumps({"compression": {"method": "powersgd", "copy_every_n_steps": every}})


def resumed_steps(job: Ranks) -> list[int | None]:
    return [step for step, _ in job.resumed]


@pytest.mark.parametrize(("options", "like"), [(ZERO, "{}"), (copied(1), POWERSGD)])
def test_a_kill_costs_no_step(
    start: Start, undisturbed: Undisturbed, options: str, like: str
) -> None:
    job = start(3, "wide", options)
    for trap in (1, "backward 1"), (0, "end 3"), (2, "backward 5"):
        job.trap(*trap)
    assert job.finish() == undisturbed(3, "wide", like)
    assert (resumed_steps(job), job.started) == ([0, 1, 3, 5], 6)


def test_error_feedback_goes_back_to_its_copy_or_to_the_file(
    start: Start, undisturbed: Undisturbed
) -> None:
    job = start(3, "wide", copied(2))
    for place in "end 3", "end 5":
        job.trap(1, place)
        job.live_a_generation()
    job.close()
    assert job.finish() == undisturbed(3, "wide", POWERSGD) != undisturbed(3, "wide", "{}")
    assert (resumed_steps(job), job.resumed[-1][1]) == ([0, 2, 4], SAVED)


def test_a_rank_in_doubt_hands_both_versions_to_its_next_process(
    start: Start, undisturbed: Undisturbed
) -> None:
    job = start(3, "wide", ZERO, "pinned")
    job.trap(0, "missed vote")
    job.live_a_generation()
    job.seats[1].clear()
    job.seats.reverse()
    assert job.finish() == undisturbed(3, "wide", "{}")
    assert (resumed_steps(job), job.started) == ([0, 1], 6)


@pytest.mark.integration
def test_a_piece_without_a_holder_comes_from_the_start_or_the_file(
    start: Start, undisturbed: Undisturbed
) -> None:
    job = start(3, "wide", "{}", "impatient", distributed={"strategy": "zero", "copies": 1})
    job.trap(1, "end 1")
    job.trap(2, "end 5")
    assert job.finish() == undisturbed(3, "wide", "{}")
    assert job.resumed == [(0, SCRATCH), (0, SCRATCH), (4, SAVED)]


@pytest.mark.parametrize(("options", "like"), [(ZERO, "{}"), (copied(1), None)])
def test_the_world_shrinks_and_grows(start: Start, options: str, like: str | None) -> None:
    def played(options: str) -> set[str]:
        job = start(3, "wide", options)
        job.trap(0, "backward 1")
        job.live_a_generation()
        lost = job.seats.pop(0)
        job.trap(1, "backward 5")
        job.live_a_generation()
        job.seats.append(lost)
        digests = set(job.finish())
        assert (resumed_steps(job), len(digests)) == ([0, 1, 5], 1)
        return digests

    digests = played(options)
    assert like is None or digests == played(like)


@pytest.mark.parametrize(("options", "like", "saved"), [(ZERO, "{}", 3), (copied(2), POWERSGD, 2)])
def test_a_break_saves(
    start: Start, undisturbed: Undisturbed, options: str, like: str, saved: int
) -> None:
    job = start(3, "wide", options)
    for rank in range(3):
        job.trap(rank, "break 3")
    job.finish()
    assert ("has step 2, not 3" in (job.folder / "log").read_text()) == (saved < 3)
    assert job.finish() == undisturbed(3, "wide", like)
    assert job.resumed[-1] == (saved, SAVED)


def test_an_error_in_one_rank_is_reported_and_costs_no_step(
    start: Start, undisturbed: Undisturbed
) -> None:
    job = start(3, "wide", ZERO)
    job.trap(1, "error 3")
    assert job.live_a_generation() == [{}, {"error": "ValueError: a bad sample"}, {}]
    assert "step 3 is not saved" in (job.folder / "log").read_text()
    assert job.finish() == undisturbed(3, "wide", "{}")
    assert (resumed_steps(job), job.started) == ([0, 3], 4)


HELD_LOOP = """
import distroml, torch
model = torch.nn.Linear(2, 2)
run = distroml.elastic(model, torch.optim.Adam(model.parameters()), strategy="zero", save_to={path!r})
progress_bar = run.steps(9)
for step in progress_bar:
    if step == 3:
        break
"""


def test_a_break_saves_although_a_variable_holds_the_loop(tmp_path: Any) -> None:
    script = HELD_LOOP.format(path=str(tmp_path / "state"))
    subprocess.run([sys.executable, "-c", script], check=True, timeout=300)
    assert step_in(tmp_path / "state") == 3


def test_a_job_adds_its_options_to_those_of_the_script(
    start: Start, undisturbed: Undisturbed
) -> None:
    both = start(3, "wide", ZERO, compression="bf16").finish()
    assert both == undisturbed(3, "wide", '{"compression": "bf16"}') != undisturbed(3, "wide", "{}")


def test_each_rank_has_two_of_four_pieces(start: Start) -> None:
    held = start(4, "wide", ZERO, "count").finish()
    assert held == pytest.approx([256 * 257 / 2] * 4, rel=0.01)


def test_an_update_from_a_ranks_own_gradients_is_refused(start: Start) -> None:
    assert "outside of run.no_sync()" in str(start(2, "wide", ZERO, "no_sync").live_a_generation())


def trained(total: int, **options: Any) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Linear(4, 4)
    optimizer = torch.optim.Adam(model.parameters())
    for _ in elastic(model, optimizer, **options).steps(total):
        optimizer.zero_grad()
        model(torch.randn(3, 4)).square().mean().backward()
        optimizer.step()
    return model, optimizer


def test_an_own_optimizer_knows_its_parameters(start: Start, undisturbed: Undisturbed) -> None:
    job = start(3, "own_optimizer", ZERO)
    job.trap(1, "start 3")
    assert job.finish() == undisturbed(3, "own_optimizer")


@pytest.mark.integration
def test_a_file_opens_with_any_strategy(tmp_path: Any) -> None:
    for total, strategy in enumerate(["zero", "data_parallel", "zero"], 1):
        model, optimizer = trained(total, strategy=strategy, save_to=tmp_path / "state")
    torch.testing.assert_close(model.state_dict(), trained(3)[0].state_dict(), rtol=0, atol=0)
    with pytest.raises(DistroMLError, match="only a part"):
        optimizer.state_dict()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"strategy": "fsdp"}, "zero"),
        ({"compression": "gzip"}, "powersgd"),
        ({"compression": {"method": "topk", "ratio": 2}}, "ratio"),
        ({"strategy": "zero", "compression": "topk"}, "does not work with"),
    ],
)
def test_bad_options(options: dict[str, Any], said: str) -> None:
    with pytest.raises(InvalidSpec, match=said):
        trained(1, **options)


@pytest.mark.integration
def test_an_object_may_still_be_registered_as_strategy(tmp_path: Any) -> None:
    trained(1, strategy={"explored": 3}, save_to=tmp_path / "state")
    restored: dict[str, int] = {}
    trained(2, strategy=restored, save_to=tmp_path / "state")
    assert restored == {"explored": 3}
