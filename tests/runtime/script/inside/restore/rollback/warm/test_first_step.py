"""A difference between the ranks' first collectives is found, however the ranks are grouped for the comparison."""

import itertools

from distroml.runtime.script.inside.restore.rollback.warm.first_step import difference, merged


def test_a_rank_that_is_only_behind_does_not_differ():
    assert not difference(["barrier"], ["barrier", "allreduce[4]"])
    assert difference(["barrier", "broadcast[2]"], ["barrier", "allreduce[4]"]) == (
        "one rank has come to allreduce[4], and another to broadcast[2]"
    )


def test_groups_are_compared_among_their_members_only():
    ranks = [({"all": ["barrier"], pair: [f"allreduce[{pair}]"]}, "") for pair in "1122"]
    assert merged(ranks)[1] == ""
    ranks[3] = {"all": ["barrier"], "2": ["barrier"]}, ""
    for order in itertools.permutations(ranks):
        assert "allreduce[2]" in merged([merged(order[:2]), merged(order[2:])])[1]
