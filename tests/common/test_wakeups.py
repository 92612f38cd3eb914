"""Periodic loops wake together, and none later than its interval says, unless the node is calm."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.common.wakeups import aligned_s, is_calm, pause, set_calm, until_calm_round_s


@given(st.sampled_from([(0.1, 0.1), (0.2, 0.2), (0.5, 0.1), (2.0, 0.2)]), st.floats(0, 1e7))
def test_a_pause_ends_on_the_grid_in_the_last_step_of_its_interval(
    interval_and_grid: tuple[float, float], now_s: float
) -> None:
    interval_s, grid_s = interval_and_grid
    pause_s = aligned_s(interval_s, now_s)
    assert interval_s - grid_s < pause_s <= interval_s
    steps = (now_s + pause_s) / grid_s
    assert steps == pytest.approx(round(steps), abs=0.001)


@pytest.mark.parametrize("interval_s", [0.0, 0.001, 0.05, 0.15])
def test_other_intervals_are_kept(interval_s: float) -> None:
    assert aligned_s(interval_s, 12.34) == interval_s


@pytest.mark.parametrize(
    ("now_s", "interval_s", "ends_s"),
    [(12.3, 0.1, 15), (14.3, 3.0, 15), (12.3, 4.0, 18), (14.99999, 0.2, 18)],
)
def test_a_calm_pause_ends_with_a_round(now_s: float, interval_s: float, ends_s: int) -> None:
    assert now_s + until_calm_round_s(now_s, interval_s) == pytest.approx(ends_s)


async def test_the_end_of_the_calm_wakes_the_loops_that_it_had_slowed_down() -> None:
    usual = asyncio.create_task(pause(3600))
    await asyncio.sleep(0)
    set_calm(True)
    slowed = asyncio.create_task(pause(3600))
    await asyncio.sleep(0)
    assert is_calm()
    set_calm(False)
    done, _ = await asyncio.wait({usual, slowed}, timeout=60, return_when=asyncio.FIRST_COMPLETED)
    assert done == {slowed}
    assert not is_calm()
    usual.cancel()
