"""Who is late in a step, and when that makes a suspect."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.runtime.training.health.slow.suspicion import (
    LATE_S,
    LATE_STEPS,
    MAX_PAUSE_STEPS,
    RankWorkload,
    Watch,
    late_ranks,
)
from distroml.runtime.training.step.notes import Pace

SEATS = st.lists(
    st.builds(RankWorkload, st.sampled_from("abcd"), st.integers(1, 3), st.none()),
    min_size=2,
    max_size=9,
)
SHARD_S = st.floats(0.02, 100)
FOUR = [RankWorkload(node) for node in "abcd"]


def step(own_s, queued_s=None, *, is_shared=False):
    """All wait for the slowest."""
    return [
        Pace(max(own_s) - one, 0.0, one, 0.0, queued, 0 if is_shared else rank)
        for rank, (one, queued) in enumerate(
            zip(own_s, queued_s or [0.0] * len(own_s), strict=True)
        )
    ]


@pytest.mark.integration
@given(SEATS, SHARD_S, st.floats(0, 10), st.randoms())
def test_ranks_of_about_one_speed_are_never_late_whatever_their_shards(
    seats, shard_s, fixed_s, rng
):
    own_s = [(fixed_s + one.shards * shard_s) * rng.uniform(1, 1.45) for one in seats]
    assert not late_ranks(step(own_s), seats)


@pytest.mark.integration
@given(SEATS, SHARD_S, st.floats(2.1, 50))
def test_a_slow_rank_with_the_most_shards_is_late_and_no_other(seats, shard_s, factor):
    slow = max(range(len(seats)), key=lambda rank: seats[rank].shards)
    own_s = [one.shards * shard_s for one in seats]
    own_s[slow] *= factor
    assert late_ranks(step(own_s), seats) == {slow}


@given(st.text("abcd", min_size=2, max_size=9).filter(lambda one: len(set(one)) > 1), SHARD_S)
def test_all_ranks_of_a_slow_node_are_late_even_if_they_are_most(nodes, shard_s):
    slow = {rank for rank, node in enumerate(nodes) if node == nodes[0]}
    own_s = [shard_s * (3 if rank in slow else 1) for rank in range(len(nodes))]
    assert late_ranks(step(own_s), list(map(RankWorkload, nodes))) == slow


@given(st.lists(st.floats(0, 0.99 * LATE_S), min_size=4, max_size=4), st.floats(0, 0.1))
def test_a_small_difference_makes_nobody_late_whatever_its_ratio(more_s, least_s):
    assert not late_ranks(step([least_s + one for one in more_s]), FOUR)


@given(st.lists(st.floats(0, 10), min_size=4, max_size=4), SHARD_S)
def test_waiting_for_the_same_cpus_makes_nobody_late(queued_s, shard_s):
    own_s = [shard_s + one for one in queued_s]
    assert not late_ranks(step(own_s, queued_s, is_shared=True), FOUR)


def test_waiting_for_the_cpus_of_a_crowded_host_makes_a_rank_late():
    assert late_ranks(step([0.1, 0.1, 0.3, 0.1], [0, 0, 0.2, 0]), FOUR) == {2}


def test_a_slow_rank_that_is_done_before_those_with_more_shards_is_not_late():
    assert not late_ranks(
        step([0.3, 0.3, 0.3]), [RankWorkload("a", 3), RankWorkload("b", 3), RankWorkload("c", 1)]
    )


def test_nobody_is_late_if_nobody_waits():
    assert not late_ranks([one._replace(waited_s=0.0) for one in step([1, 1, 3, 1])], FOUR)


def test_a_longer_stage_is_not_late_but_a_slow_rank_of_it_is():
    seats = [RankWorkload(node, 1, stage) for node, stage in zip("abcd", (0, 1, 0, 1), strict=True)]
    assert not late_ranks(step([0.1, 0.4, 0.3, 0.4]), seats)
    assert late_ranks(step([0.1, 0.4, 0.1, 1.2]), seats) == {3}


@given(st.integers(0, 30))
def test_only_lasting_lateness_makes_a_suspect(calm_steps):
    watch = Watch(FOUR)
    for _ in range(calm_steps):
        assert not watch.add(step([0.05] * 4))
    due = [watch.add(step([0.05, 0.15, 0.05, 0.05])) for _ in range(LATE_STEPS)]
    assert due == [[]] * (LATE_STEPS - 1) + [[1]]
    assert watch.punctual() == [0, 2, 3]
    assert watch.was_always_late(1) == (calm_steps < LATE_STEPS)


def test_batches_of_random_lengths_make_no_suspect():
    watch, rng = Watch(FOUR), random.Random(1)
    steps = (step([0.1 * rng.lognormvariate(0, 0.3) for _ in FOUR]) for _ in range(5000))
    assert not any(map(watch.add, steps))


def test_examinations_that_find_nothing_become_rare_and_delay_no_other_rank():
    watch, examined = Watch(FOUR), []
    for number in range(2 * MAX_PAUSE_STEPS):
        if watch.add(step([0.05, 0.15, 0.05, 0.05])):
            examined.append(number)
            watch.pause(1, is_explained=False)
    assert examined == [7, 23, 87, 343, 1367, 5463]
    assert [watch.add(step([0.05, 0.15, 0.15, 0.05])) for _ in range(LATE_STEPS)][-1] == [2]
