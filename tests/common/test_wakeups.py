"""Periodic loops wake together, and none later than its interval says."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.common.wakeups import aligned_s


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
