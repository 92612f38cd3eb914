"""Where the blobs of a snapshot go, and which snapshot a restart takes."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distroml.runtime.script.memory import plans
from distroml.runtime.script.memory.plans import Label, Offer, Seat


def seat(nodes, domains=None):
    """Each rank's buddy is the next one in another domain."""
    domains, ranks = domains or nodes, range(len(nodes))
    others = ([(rank + by) % len(nodes) for by in ranks] for rank in ranks)
    buddies = [next((at for at in one if domains[at] != domains[one[0]]), one[0]) for one in others]
    fields = {"nodes": tuple(nodes), "domains": tuple(domains), "buddies": tuple(buddies)}
    return Seat(generation=1, rank=0, host="", store="", **fields)


def offers(*states, held=None, room_bytes=10**6, **fields):
    return [
        Offer(dict.fromkeys(state, 100), set(held[rank]) if held else (), room_bytes, **fields)
        for rank, state in enumerate(states)
    ]


def kept(plan):
    return ["".join(sorted(one)) for one in plan.kept]


def test_shards_get_a_copy_on_another_node_and_replicas_are_kept_once_on_each():
    plan = plans.plan_snapshot(offers("axy", "bxy", "cxy", "dxy"), seat([0, 0, 1, 1]))
    for team in (kept(plan)[:2], kept(plan)[2:]):
        assert sorted("".join(team)) == list("abcdxy")
    assert sorted(one.digest for one in plan.moves) == list("abcd")


def test_replicas_within_one_rack_get_a_copy_in_another():
    plan = plans.plan_snapshot(offers("x", "x", "y"), seat([0, 1, 2], domains=[0, 0, 1]))
    assert kept(plan) == ["xy", "x", "xy"]


def test_what_has_not_changed_is_not_sent_again():
    plan = plans.plan_snapshot(offers("af", "bg", held=["fg", "fg"]), seat([0, 1]))
    assert sorted(one.digest for one in plan.moves) == ["a", "b"]


@pytest.mark.parametrize(("room_bytes", "short"), [(599, (600, 599)), (600, None)])
def test_the_first_snapshot_asks_for_room_for_two_of_what_changes(room_bytes, short):
    given, where = offers("af", "bg", room_bytes=room_bytes, frozen="fg"), seat([0, 1])
    assert plans.shortage(given, plans.plan_snapshot(given, where), where) == short


@pytest.mark.integration
@settings(derandomize=True, max_examples=100, deadline=None)
@given(st.data(), st.lists(st.text("abcdefgh", min_size=1), min_size=2, max_size=6))
def test_after_the_loss_of_any_node_each_rank_gets_its_blobs_wherever_it_runs(data, states):
    count = len(states)
    places = st.lists(st.integers(0, 2), min_size=count, max_size=count)
    nodes = data.draw(places.filter(lambda one: len(set(one)) > 1))
    plan = plans.plan_snapshot(offers(*states), seat(nodes))
    label, lost = Label(1, 1, ("",) * count, plan.blob_count), data.draw(st.sampled_from(nodes))
    left = [{} if node == lost else one for node, one in zip(nodes, plan.kept, strict=True)]
    held, nodes = data.draw(st.permutations(left)), data.draw(places)
    assert plans.newest_whole([{label: one} for one in held]) == label
    recovery = plans.plan_recovery(held, seat(nodes))
    assert all(one.digest in held[one.source] for one in recovery.moves)
    for rank, state in enumerate(states):
        beside = (one for at, one in enumerate(recovery.kept) if nodes[at] == nodes[rank])
        assert set(state) <= set().union(*beside)


def test_a_snapshot_counts_only_whole_and_with_as_many_ranks():
    old, new = (Label(1, step, ("", ""), 2) for step in (1, 2))
    holdings = [{old: {"a": 0}, new: {"c": 0}}, {old: {"b": 0}, new: {"c": 0}}]
    assert plans.newest_whole(holdings) == old
    assert plans.newest_whole([*holdings, {}]) is None


@pytest.mark.parametrize(
    ("cost_s", "step_s", "present", "expected"),
    [(0.26, 17, 1, 1), (0.21, 1.7, 1, 5), (0.15, 1.7, 5, 5), (0.1, 1.7, 5, 2), (1, 0.01, 1, 5000)],
)
def test_the_interval_keeps_the_cost_within_its_share(cost_s, step_s, present, expected):
    assert plans.interval(cost_s, step_s, present) == expected
