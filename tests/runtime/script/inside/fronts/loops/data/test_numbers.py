"""A loop over numbers continues with the snapshot's number, wherever the script's own save has made it begin."""

import pytest

from distroml.runtime.script.inside.fronts.loops.data.numbers import Numbers, align


@pytest.mark.parametrize("saved", [range(10), range(3, 30, 3), range(9, -1, -1)])
def test_the_numbers_after_the_snapshot_follow_from_any_start(saved):
    numbers = Numbers(saved.start, saved.step, saved.start + len(saved) * saved.step)
    for count in range(len(saved) + 1):
        for start in range(len(saved) + 1):
            own = saved[start:]
            skipped, missing = align(numbers, count, next(iter(own), None))
            assert [*missing, *own[skipped:]] == list(saved[count:])


@pytest.mark.parametrize("first", [1, "a", None])
def test_other_items_are_not_aligned(first):
    assert align(Numbers(0, 2, None), 3, first) is None
