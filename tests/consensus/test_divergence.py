"""Nodes notice that their replicated states are not the same."""

from __future__ import annotations

import logging

import pytest

from distroml.consensus.divergence import EVERY_S, REST_S, Comparison


def test_all_nodes_choose_the_same_entries_whenever_they_started() -> None:
    times = [1000.0 + 7 * number for number in range(40)]
    always, later = Comparison(), Comparison()
    chosen = [at for at in times if always.due(at)]
    later.due(times[9])
    assert [at for at in times[10:] if later.due(at)] == [at for at in chosen if at >= times[10]]
    assert len(chosen) == pytest.approx(40 * 7 / EVERY_S, abs=2)


def test_a_clock_that_is_behind_chooses_nothing_anew() -> None:
    one = Comparison()
    assert one.due(1000.0)
    assert not one.due(1000.0 - 2 * EVERY_S)
    assert not one.due(1000.5)


@pytest.mark.parametrize("first", ["ours", "theirs"])
def test_a_difference_is_told_once_with_index_and_node(
    first: str, caplog: pytest.LogCaptureFixture
) -> None:
    one = Comparison()
    with caplog.at_level(logging.ERROR):
        for _ in range(2):
            if first == "ours":
                one.record_local(17, "x")
            one.record_peer("b", 17, "y")
            one.record_peer("c", 17, "x")
            one.record_local(17, "x")
    assert one.differing == {"b": 17}
    (said,) = caplog.messages
    assert "node b" in said
    assert "entry 17" in said


def test_divergence_clears_when_the_node_agrees_again_or_is_forgotten() -> None:
    one = Comparison()
    one.record_local(17, "x")
    for node in "bc":
        one.record_peer(node, 17, "y")
    one.record_local(30, "z")
    one.record_peer("b", 30, "z")
    assert one.differing == {"c": 17}
    one.keep({"b": None})
    assert one.differing == {}


def test_nodes_at_different_places_in_the_log_are_not_compared() -> None:
    one = Comparison()
    one.record_local(17, "x")
    one.record_peer("b", 16, "y")
    one.record_peer("c", 0, "")
    assert (one.differing, one.newest) == ({}, (17, "x"))


def among(**digests: str) -> Comparison:
    """The comparison of node a, whose digest is 'ours'."""
    one = Comparison()
    one.record_local(7, "ours")
    for node, digest in digests.items():
        one.record_peer(node, 7, digest)
    return one


@pytest.mark.parametrize(
    ("digests", "outvoted"),
    [
        ({"b": "ours", "c": "ours", "learner": "other"}, None),
        ({"b": "ours", "c": "other"}, None),
        ({"c": "other"}, False),
        ({"b": "third", "c": "other"}, False),
        ({"b": "other", "c": "other"}, True),
    ],
)
def test_a_node_answers_unless_a_voter_differs_and_no_majority_backs_it(
    digests: dict[str, str], outvoted: bool | None
) -> None:
    dissent = among(**digests).dissent("a", "abc")
    assert (dissent and dissent.outvoted) is outvoted


def test_an_earlier_agreement_backs_nobody() -> None:
    one = among(b="ours", c="ours")
    one.record_local(9, "ours")
    one.record_peer("c", 9, "other")
    assert one.dissent("a", "abc") is not None


def test_a_state_at_rest_is_compared_once_and_not_too_often() -> None:
    one = Comparison()
    assert not one.due_at_rest(7, 0.0)
    assert one.due_at_rest(7, REST_S)
    one.record_local(7, "ours")
    assert not one.due_at_rest(7, REST_S + 1)
    assert not one.due_at_rest(8, REST_S + 2)
    assert not one.due_at_rest(8, EVERY_S)
    assert one.due_at_rest(8, EVERY_S + REST_S)
