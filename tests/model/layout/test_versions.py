"""The step that ranks resume from, whatever they hold."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distroml.model.layout.pieces import COMMON, Layout
from distroml.model.layout.placement import layout_of
from distroml.model.layout.versions import Holding, Move, moves_to, newest_whole
from distroml.spec import convert_spec


def holding(layout, rank, fate):
    """What a rank has whose step 8 was interrupted."""
    mine = layout.held_by(rank)
    pieces = {
        "before the vote": {7: [COMMON, *mine]},
        "in doubt": {7: mine, 8: [COMMON, *mine]},
        "after the vote": {8: [COMMON, *mine]},
    }
    return Holding(pieces[fate], generation=1)


@pytest.mark.integration
@settings(max_examples=300, derandomize=True, deadline=None)
@given(data=st.data(), workers=st.integers(2, 8), all_voted=st.booleans())
def test_no_step_is_lost_while_each_piece_has_a_holder(data, workers, all_voted):
    resources = {"workers": workers, "min_workers": 1}
    spec = convert_spec({"resources": resources, "distributed": {"strategy": "zero"}})
    nodes = st.lists(st.sampled_from("abc"), min_size=1, max_size=workers).map(sorted)
    before, after = (layout_of(spec, data.draw(nodes)) for _ in range(2))
    ranks = st.integers(0, len(before.nodes) - 1)
    survivors = data.draw(st.lists(ranks, unique=True, max_size=len(after.nodes)))
    fates = st.sampled_from(["in doubt", "after the vote" if all_voted else "before the vote"])
    holdings = [holding(before, rank, data.draw(fates)) for rank in survivors]
    holdings += [Holding()] * (len(after.nodes) - len(survivors))

    version = newest_whole(holdings, workers)

    assert (version is not None) == all(set(holders) & set(survivors) for holders in before.holders)
    if version is not None:
        assert version.step >= (8 if all_voted else 7)
        held = [set(pieces) for pieces in version.held]
        for piece, source, target in moves_to(after, version.held):
            assert piece in version.held[source]
            assert piece not in held[target]
            held[target].add(piece)
        assert all(pieces >= set(after.held_by(rank)) for rank, pieces in enumerate(held))


def test_a_version_behind_the_checkpoint_does_not_count():
    holdings = [Holding({4: [COMMON, 0]})]
    assert newest_whole(holdings, 1, least_step=4).step == 4
    assert newest_whole(holdings, 1, least_step=5) is None


def test_a_step_that_was_done_again_is_not_mixed_with_its_first_outcome():
    absent = Holding({8: [COMMON, 0]}, generation=1)
    assert newest_whole([absent, Holding({8: [COMMON, 1]}, 2, began_step=7)], 2) is None
    assert newest_whole([absent, Holding({8: [COMMON, 1]}, 2, began_step=8)], 2).step == 8


def test_pieces_come_from_the_same_node_or_from_several_ranks():
    held, holders = [[0, 1], [0, 1], []], ((2,), (2,))
    assert moves_to(Layout(("a", "b", "b"), holders), held) == [Move(0, 1, 2), Move(1, 1, 2)]
    assert moves_to(Layout(("a", "b", "c"), holders), held) == [Move(0, 0, 2), Move(1, 1, 2)]
