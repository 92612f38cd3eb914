"""Where the blobs of a snapshot go, and which snapshot a restart takes."""

from collections import Counter

import pytest

from distroml.runtime.script.inside.restore.rollback import plans
from distroml.runtime.script.inside.restore.rollback.plans import Holding, Label, Offer, Piece
from tests.runtime.script.inside.restore.rollback.ranks import rank_infos


def shared(*states, **fields):
    offers = [
        Offer(dict.fromkeys(state, 100), **{name: values[rank] for name, values in fields.items()})
        for rank, state in enumerate(states)
    ]
    shares = plans.share_out(range(len(states)), offers)
    return ["".join(sorted(plans.sizes_in(pieces))) for pieces in shares]


def test_the_ranks_of_a_node_divide_their_replicas_among_them():
    assert shared("awxyz", "bwxyz") == ["axz", "bwy"]


def test_a_blob_stays_with_the_rank_that_holds_it_or_copies_it_anyway():
    assert shared("axy", "bxy", held=["", "x"], copied=["x", "y"]) == ["a", "bxy"]


def test_a_node_fetches_only_what_it_lacks_and_that_once():
    assert plans.take_in([("a", "bc"), ("b", "cd")]) == [(set(), {"c"}), ({"b"}, {"d"})]


@pytest.mark.parametrize(
    ("domains", "weights", "buddies"),
    [
        pytest.param([0, 1, 2, 3], "abcd", [1, 2, 3, 0], id="shards"),
        pytest.param([0, 1, 2, 3], "aaaa", [1, 2, 3, 0], id="replicas"),
        pytest.param([*range(6)], "ababab", [2, 3, 4, 5, 0, 1], id="replicas of shards"),
        pytest.param([0, 0, 1, 1], "aabb", [2, 3, 0, 1], id="replicas within one rack"),
        pytest.param([0, 0, 0, 1, 2], "aaaba", [4, 4, 4, 4, 0], id="most replicas in one rack"),
        pytest.param([0, 0], "ab", [], id="one node"),
    ],
)
def test_a_buddy_is_in_another_domain_and_has_the_same_weights_if_any_rank_does(
    domains, weights, buddies
):
    pairings = plans.pair(rank_infos(domains)[0], weights)
    assert [target for pairing in pairings for target in pairing.targets] == buddies
    assert Counter(buddies) == +Counter({at: len(one.sources) for at, one in enumerate(pairings)})


def test_a_snapshot_counts_only_whole_and_with_as_many_ranks():
    old, new = (Label(1, step, step, 2, 2) for step in (1, 2))
    first, second = ({(rank, (rank,)): Piece({"ab"[rank]: 1}, {}, set())} for rank in (0, 1))
    arenas = [
        {old: Holding({"b"}, first), new: Holding({"a"}, first)},
        {old: Holding({"a"}, second), new: Holding(set(), second)},
    ]
    reports = plans.whole_pieces(arenas)
    assert plans.plan_recovery([0, 0], reports)[0].label == old
    assert plans.plan_recovery([0, 0, 0], [*reports, {}])[0].label is None


@pytest.mark.parametrize(
    ("cost_s", "step_s", "present", "expected"),
    [
        (0.13, 17, 1, 1),
        (0.1, 1.7, 1, 5),
        (0.07, 1.7, 5, 5),
        (0.05, 1.7, 5, 2),
        (0.5, 0.01, 1, 5000),
    ],
)
def test_the_interval_keeps_the_cost_within_its_share(cost_s, step_s, present, expected):
    assert plans.interval(cost_s, 0, step_s, present) == expected


@pytest.mark.parametrize("sending_s", [1, 1.01, 3, 8, 11, 34, 84])
def test_the_interval_is_between_one_and_two_times_the_time_of_sending(sending_s):
    for present in (1, 2, 5, 20, 70, 1000):
        assert sending_s <= plans.interval(0.01, sending_s, 1, present) <= 2 * sending_s
