"""Whoever dies and whenever, an elastic run ends as an undisturbed one does."""

from __future__ import annotations

import pytest

from tests.runtime.script.inside.elastic.conftest import Start, Undisturbed

pytestmark = pytest.mark.integration

SAVED = "its saved state"


def test_accumulation_clipping_and_dropout_give_the_bits_of_ddp(undisturbed: Undisturbed) -> None:
    assert undisturbed(2, "plain") == undisturbed(2, "plain", "ddp")


def test_ranks_share_the_model_and_keep_their_own_values(undisturbed: Undisturbed) -> None:
    states, losses = zip(*undisturbed(3, "everything"), strict=True)
    assert len(set(states)) == 1
    assert len(set(map(tuple, losses))) == 3


def test_a_kill_anywhere_in_a_step_costs_no_step_and_no_survivor(
    start: Start, undisturbed: Undisturbed
) -> None:
    job = start(3, "everything")
    traps = [
        (0, "all_gather_into"),
        (1, "end 1"),
        (2, "backward 2"),
        (1, "backward 4"),
        (0, "end 5"),
    ]
    for trap in traps:
        job.trap(*trap)
    assert job.finish() == undisturbed(3, "everything")
    assert [step for step, _ in job.resumed] == [0, 0, 1, 2, 4, 5]
    assert job.started == 3 + len(traps)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rank", "place"), [(2, "open"), (0, "broadcast"), (0, "all_to_all"), (1, "all_to_all")]
)
def test_a_second_kill_during_recovery(
    start: Start, undisturbed: Undisturbed, rank: int, place: str
) -> None:
    job = start(3, "everything")
    job.trap(1, "backward 3")
    job.live_a_generation()
    job.trap(rank, place)
    assert job.finish() == undisturbed(3, "everything")
    assert (job.resumed[-1][0], job.started) == (3, 5)


@pytest.mark.quick
def test_a_rank_that_missed_a_commit_takes_the_step_from_the_others(
    start: Start, undisturbed: Undisturbed
) -> None:
    job = start(3, "everything")
    job.trap(0, "missed commit")
    assert job.finish() == undisturbed(3, "everything")
    assert (job.resumed[-1], job.started) == ((1, "rank 1"), 3)


@pytest.mark.slow
def test_without_survivors_the_last_whole_file_counts(
    start: Start, undisturbed: Undisturbed
) -> None:
    job = start(3, "everything")
    job.trap(1, "start 3")
    job.live_a_generation()
    job.trap(0, "fsync")
    job.live_a_generation()
    job.close()
    job.trap(2, "after the loop")
    assert job.finish() == undisturbed(3, "everything")
    assert job.resumed[2] == (2, SAVED)
    assert job.resumed[3][0] == 6


def test_a_job_that_moves_saves_and_skips_what_follows_its_loop(
    start: Start, undisturbed: Undisturbed
) -> None:
    job = start(3, "everything")
    ends = job.live_a_generation(vacate=True)
    assert ends == [{"error": "SystemExit: 143"}] * 3
    reached = job.seats[0].relay.progress
    assert job.finish() == undisturbed(3, "everything")
    assert reached is not None
    assert job.resumed[-1] == (reached.step, SAVED)


def test_survivors_take_other_ranks(start: Start, undisturbed: Undisturbed) -> None:
    job = start(3, "everything")
    job.trap(0, "backward 3")
    job.live_a_generation()
    job.seats.append(job.seats.pop(0))
    assert job.finish() == undisturbed(3, "everything")
    assert job.started == 4


@pytest.mark.slow
def test_a_script_with_its_rank_in_a_variable_restarts_only_to_become_another(
    start: Start, undisturbed: Undisturbed
) -> None:
    job = start(2, "rivals")
    job.trap(1, "between 2")
    job.trap(0, "between 4")
    job.live_a_generation()
    job.live_a_generation()
    assert job.started == 3
    job.seats.reverse()
    assert job.finish() == undisturbed(2, "rivals")
    assert (job.resumed[-1], job.started) == ((4, SAVED), 5)


@pytest.mark.slow
def test_the_world_shrinks_and_grows(start: Start) -> None:
    job = start(3, "everything")
    job.trap(0, "backward 1")
    job.live_a_generation()
    lost = job.seats.pop(0)
    job.trap(1, "backward 3")
    job.live_a_generation()
    job.seats.append(lost)
    states, losses = zip(*job.finish(), strict=True)
    assert len(set(states)) == 1
    assert [len(rank_losses) for rank_losses in losses] == [6, 6, 6]
    assert ([step for step, _ in job.resumed], job.started) == ([0, 1, 3], 5)


def test_a_break_in_a_step_that_does_not_count(start: Start, undisturbed: Undisturbed) -> None:
    job = start(2, "plain", "break")
    job.trap(1, "backward 3")
    assert job.finish() == undisturbed(2, "plain", "break")
    assert job.resumed[-1] == (3, SAVED)


@pytest.mark.parametrize(
    ("manner", "said"),
    [
        ("other model", "Rank 1 has another model than rank 0"),
        ("other total", "Rank 0 calls run.steps(6) and rank 1 run.steps(7)"),
        ("other rate", "different parameters after step 1"),
        ("more passes", "must call backward() and run.mean() equally often"),
    ],
)
def test_ranks_that_differ_are_told_so(start: Start, manner: str, said: str) -> None:
    assert said in str(start(2, "plain", manner).live_a_generation())
