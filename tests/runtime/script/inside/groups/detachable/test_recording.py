"""A recording answers a rehearsal's collectives, and knows which of its answers are right."""

import pickle
from types import SimpleNamespace

import pytest
import torch

from distroml.runtime.script.inside.groups.detachable import recording as limits
from distroml.runtime.script.inside.groups.detachable.calls import Call
from distroml.runtime.script.inside.groups.detachable.recording import (
    SMALL_BYTES,
    NotRecorded,
    RecordedCalls,
)
from distroml.runtime.script.inside.groups.recorded import Recording

LARGE = SMALL_BYTES // 4 + 1
FROM_RANK_0 = SimpleNamespace(rootRank=0)


def summed(value, count=1):
    return Call("0", 1, "allreduce", ([torch.full((count,), float(value))],))


def received(value, count=LARGE, rank=1):
    return Call("0", rank, "broadcast", ([torch.full((count,), float(value))], FROM_RANK_0))


def rehearsal_of(setup, *steps):
    """Record calls whose outputs hold their results, and return the copy that a standby process gets."""
    recording = RecordedCalls()
    for number, calls in enumerate([setup, *steps]):
        for call in calls:
            if record := recording.expect(call, is_weights=call.name == "broadcast"):
                record()
        recording.end_step() if number else recording.begin_steps()
    (copy := pickle.loads(pickle.dumps(recording))).rewind()
    return copy


def answer(recording, call):
    is_right = recording.answer(call)
    return call.outputs[0][0].item(), is_right


def test_a_setup_may_leave_out_calls_but_not_add_one_whose_result_it_needs():
    recording = rehearsal_of([summed(5), summed(6, count=2), summed(7, count=3)])
    assert recording.answer(Call("0", 1, "barrier", ()))
    assert answer(recording, summed(0)) == (5, True)
    assert answer(recording, summed(0, count=3)) == (7, True)
    with pytest.raises(NotRecorded):
        recording.answer(summed(0, count=2))


@pytest.mark.parametrize(("own", "rank", "is_right"), [(3, 1, True), (4, 1, False), (4, 0, True)])
def test_initial_weights_are_not_recorded_but_compared(own, rank, is_right):
    recording = rehearsal_of([received(3, rank=rank)])
    assert len(pickle.dumps(recording)) < SMALL_BYTES // 10
    assert answer(recording, received(own, rank=rank)) == (own, is_right)


def test_steps_get_the_results_of_equal_calls_in_turn_and_then_the_last_again():
    recording = rehearsal_of([], [summed(1), summed(9, LARGE)], [summed(2), summed(9, LARGE)])
    recording.begin_steps()
    assert [answer(recording, summed(0))[0] for _ in range(3)] == [1, 2, 2]
    assert answer(recording, summed(4, LARGE)) == (4, False)
    assert not recording.has_early_call


def test_a_large_result_of_the_first_step_alone_is_noticed():
    assert rehearsal_of([], [summed(9, LARGE)], [], []).has_early_call
    assert not rehearsal_of([], [summed(9)], [], []).has_early_call


@pytest.mark.parametrize(
    ("name", "count", "expected"),
    [("all_gather_single", 8, [0, 1, 2, 3] * 2), ("reduce_scatter_single", 2, [2, 3])],
)
def test_without_a_result_all_ranks_seem_to_have_sent_the_same(name, count, expected):
    output = torch.full((count,), torch.nan)
    Call("0", 1, name, (output, torch.arange(4.0))).fill(None)
    assert output.tolist() == expected


def test_the_small_results_of_a_setup_are_bounded(monkeypatch):
    monkeypatch.setattr(limits, "MAX_SETUP_BYTES", 4)
    assert not rehearsal_of([summed(1)] * 3).obstacle
    assert "small results" in rehearsal_of([summed(1)] * 4).obstacle.reason


@pytest.mark.parametrize(
    ("orders", "is_similar"),
    [([[1, 0], [0, 1]], True), ([[1, 0], [1, 0]], False), ([[1, 0], [0, 1, 2], []], False)],
)
def test_only_different_bucket_orders_of_one_length_could_be_swapped(orders, is_similar):
    assert Recording(None, buckets=orders).has_similar_wrappers == is_similar
