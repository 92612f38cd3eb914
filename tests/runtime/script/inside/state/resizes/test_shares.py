"""A new rank finds the sample at which the old ranks stood."""

from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.runtime.script.inside.state.resizes import shares
from distroml.runtime.script.inside.state.resizes.shares import Extent

RANKS, BATCHES = st.integers(1, 8), st.integers(1, 16)


def extent(rows, ranks, batch):
    """Return that of a loader with a ``DistributedSampler``."""
    return Extent(batch, -(-rows // (ranks * batch)))


@given(st.integers(20_000, 50_000), RANKS, BATCHES, RANKS, BATCHES, st.integers(0, 100))
def test_no_sample_is_left_out_and_less_than_a_step_comes_again(rows, was, old, ranks, new, count):
    before, after = extent(rows, was, old), extent(rows, ranks, new)
    share = shares.between(before, after, Fraction(was, ranks))
    assert share == Fraction(was * old, ranks * new)
    done = shares.consumed(count, share, before, after)
    assert 0 <= count * was * old - done * ranks * new < ranks * new


def test_a_finished_epoch_stays_finished():
    before, after = extent(100, 4, 8), extent(100, 3, 8)
    assert shares.consumed(4, Fraction(4, 3), before, after) == after.length == 5


@pytest.mark.parametrize(
    ("old", "new", "is_divided", "share"),
    [
        pytest.param(Extent(8, 50), Extent(8, 50), True, 1, id="each rank reads all rows"),
        pytest.param(Extent(8), Extent(8), True, 2, id="a divided stream"),
        pytest.param(Extent(8), Extent(16), True, 1, id="a stream in wider batches"),
        pytest.param(Extent(8), Extent(8), False, 1, id="the same stream on all ranks"),
        pytest.param(Extent(None, 50), Extent(None, 99), True, 2, id="a batch sampler"),
    ],
)
def test_the_share_from_four_ranks_to_two(old, new, is_divided, share):
    assert shares.between(old, new, Fraction(2), is_divided=is_divided) == share


@pytest.mark.parametrize(
    ("old", "new", "share"),
    [
        pytest.param(range(100), range(100), None, id="steps"),
        pytest.param(range(25), range(50), 2, id="batches of a rank"),
        pytest.param(range(1, 100, 4), range(1, 100, 2), 2, id="strided by the ranks"),
        pytest.param(range(0, 96, 24), range(0, 96, 24), None, id="strided by the global batch"),
    ],
)
def test_a_range_may_follow_the_ranks(old, new, share):
    assert shares.of_numbers(old, new, Fraction(2)) == share


def test_a_widened_batch_comes_closest_to_the_global_one():
    assert [shares.widened(8, 4, ranks) for ranks in (1, 2, 3, 4, 5, 100)] == [32, 16, 11, 8, 6, 1]
