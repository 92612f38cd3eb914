"""A packed list of ranks gives back the same ranks, and is short if they follow a pattern."""

from hypothesis import given
from hypothesis import strategies as st

from distroml.common.text.quantities import numbered
from distroml.model.jobs.evidence.rank_lists import count_of, named, packed, unpacked

RUNS = st.lists(st.builds(range, st.integers(0, 50), st.integers(0, 99), st.integers(1, 9)), max_size=5)  # fmt: skip


@given(RUNS)
def test_any_list_comes_back_in_its_order(runs):
    ranks = tuple(rank for run in runs for rank in run)
    short = packed(ranks)
    assert (unpacked(short), count_of(short), packed(short)) == (ranks, len(ranks), short)
    assert len(short) <= len(ranks)


def test_runs_take_three_numbers_and_a_cut_list_has_only_true_ranks():
    ranks = [*range(0, 4096, 8), *range(5000, 8192)]
    assert packed(ranks) == (0, -8, 4088, 5000, -1, 8191)
    assert unpacked(named(ranks, 5)) == (*range(0, 4096, 8), 5000)
    assert named(reversed(range(20)), 20) == tuple(range(20))


def test_a_message_counts_the_ranks_that_it_leaves_out():
    assert numbered("rank", [0, 1, *range(5, 9), *range(10, 2000)], 1) == "ranks 0-1 and 1,994 more"
