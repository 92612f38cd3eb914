from __future__ import annotations

import pytest

from distroml.common.rings import ring_slice


@pytest.mark.parametrize(
    ("items", "first", "count", "taken"),
    [("abc", 0, 2, "ab"), ("abc", 2, 2, "ca"), ("abc", 7, 9, "bca"), ("", 3, 2, "")],
)
def test_a_slice_wraps_around_and_repeats_nothing(items, first, count, taken) -> None:
    assert ring_slice(items, first, count) == list(taken)
