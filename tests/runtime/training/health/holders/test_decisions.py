"""What follows from a difference and its replay, and how often holders compare."""

import math
from types import SimpleNamespace

import msgspec
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from distroml.errors import InvalidSpec
from distroml.model.jobs.health import MAX_EVIDENCE_BYTES, Suspect
from distroml.model.layout.pieces import COMMON, Layout
from distroml.runtime.training.health.holders import elements, evidence
from distroml.runtime.training.health.holders.evidence import (
    Clue,
    ComparisonPoint,
    Difference,
    Evidence,
    Onset,
    Sample,
    Side,
    correct_side,
    follows_the_rank,
    is_reproduced,
    outvoted,
    wrong_by_replay,
)
from distroml.runtime.training.health.holders.exchange import BALANCE_MODULUS, Holders
from distroml.runtime.training.health.holders.inquiry import MAX_NAME_CHARACTERS
from distroml.runtime.training.health.holders.pace import (
    MAX_TRACED_STEPS,
    Timing,
    next_compared,
    pace_of,
)
from distroml.runtime.training.health.holders.record import MAX_CULPRITS, HolderRecord, Scope
from tests.runtime.training.strategies.harness import job

A, B = Suspect(rank=0, node="a"), Suspect(rank=1, node="b")
FOUND = Evidence(
    step=9, moment=ComparisonPoint.AFTER_STEP, scope=Scope.STATE, what="'w'", signature=5
)


def split(*sides):
    return Difference(COMMON, "w", dict(enumerate(sides)))


def onset(step, *fingerprints):
    sides = (Side((who,), one) for who, one in zip((A, B), fingerprints, strict=True))
    return Onset(COMMON, step, step - 1, tuple(sides))


@pytest.mark.parametrize(
    ("sides", "newcomers", "wrong"),
    [
        (([0, 2], [1]), [], [1]),
        (([0, 2], [1]), [2], []),
        (([0, 1], [2]), [2], [2]),
        (([0, 3, 4], [1, 2]), [3, 4], [0]),
        (([0], [1], [2]), [], []),
        (([0, 1], [2], [3]), [], []),
    ],
)
def test_a_majority_is_more_than_half_of_the_witnesses(sides, newcomers, wrong):
    assert outvoted([split(*sides)], {(COMMON, rank) for rank in newcomers}) == wrong


def test_a_copy_is_repaired_only_from_one_that_is_known_to_be_sound():
    assert correct_side(split([0], [1]), set(), set()) is None
    assert correct_side(split([0], [1]), {0}, {1}) == [1]
    assert correct_side(split([0], [1]), {0, 1}, {1}) is None
    assert correct_side(split([0], [1, 2]), set(), {1, 2}) == [0]
    assert correct_side(split([0], [1]), set(), {0, 1}) is None


@pytest.mark.parametrize(
    ("first", "second", "replayed", "wrong"),
    [
        ((0.5, 1.0), (0.25, 1.0), (0.26, 1.001), (A,)),
        ((0.25, 1.0), (math.nan, 1.0), (0.26, 1.001), (B,)),
        ((0.5, 1.0), (0.25, 1.0), (0.35, 1.0), ()),
        ((0.5, 1.0), (0.25, 1.0), (0.26, 1.2), ()),
        ((0.5, 1.0), (0.5 + 2**-24, 1.0), (0.5, 1.0), ()),
        ((0.5, math.nan), (0.25, math.nan), (0.25, 1.0), ()),
    ],
    ids=["far", "NaN", "between", "controls moved as much", "within rounding", "all spoiled"],
)
def test_values_decide_only_beyond_what_spoiled_gradients_explain(first, second, replayed, wrong):
    clue = Clue(COMMON, 0, (3, 0), 1, 2**-23, (Side((A,), 1, first), Side((B,), 2, second)))
    samples = {0: [Sample(3, replayed)] * 2}
    assert wrong_by_replay(replace(FOUND, clues=(clue,)), samples, []) == wrong


def test_the_trace_decides_exactly_unless_the_replay_is_in_doubt():
    found = replace(FOUND, onset=onset(7, 11, 12))
    assert wrong_by_replay(found, {}, [11, 11]) == (B,)
    assert wrong_by_replay(found, {}, [11, 12]) == wrong_by_replay(found, {}, [13, 13]) == ()


def test_only_the_same_difference_is_the_codes_own():
    first = replace(FOUND, onset=onset(7, 11, 12))
    other_bits = replace(first, signature=6, onset=onset(7, 11, 13))
    assert is_reproduced(first, first, is_deterministic=True)
    assert not is_reproduced(first, other_bits, is_deterministic=True)
    assert is_reproduced(first, other_bits, is_deterministic=False)
    broad, later = replace(first, is_broad=True), replace(other_bits, onset=onset(8, 1, 2))
    assert is_reproduced(broad, replace(other_bits, is_broad=True), is_deterministic=True)
    assert not is_reproduced(broad, replace(later, is_broad=True), is_deterministic=True)


def test_a_difference_that_moves_with_its_rank_is_no_hosts():
    moved = [replace(B, node="c")]
    assert not follows_the_rank(HolderRecord().blaming([B]), moved)
    twice = HolderRecord().blaming([B]).blaming([B])
    assert follows_the_rank(twice, moved)
    assert not follows_the_rank(twice, [B, A])


def test_the_largest_evidence_fits_into_the_log():
    named = (Suspect(rank=1023, node="n" * 63, gpu="g" * 40),) * evidence.MAX_NAMED
    count = evidence.MAX_ELEMENTS + evidence.CONTROLS
    side = Side(named, -(2**63), (0.1,) * count)
    clue = Clue(1023, 2**32 - 1, (2**40,) * count, 8, 0.1, (side,) * evidence.MAX_SIDES)
    largest = replace(
        FOUND,
        what="w" * (MAX_NAME_CHARACTERS + 50),
        clues=(clue,) * evidence.MAX_CLUES,
        onset=Onset(1023, 10**9, 10**9, (replace(side, values=()),) * evidence.MAX_SIDES),
        outvoted=named,
        record=HolderRecord(10**6, 10**6, 10**9, named[:1] * MAX_CULPRITS, tuple(Scope)),
    )
    assert len(msgspec.msgpack.encode(largest)) <= MAX_EVIDENCE_BYTES


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_jump_stands_out_from_rounding(dtype):
    made = torch.Generator().manual_seed(0)
    exact = torch.randn(4096, generator=made)
    own, theirs = (
        exact.to(dtype),
        (exact * (1 + 1e-5 * torch.randn(4096, generator=made))).to(dtype),
    )
    assert elements.jumped(own, theirs) == elements.jumped(own * 1.5, theirs) == []
    for value in (1e30, math.nan, 8.0):
        theirs[77] = value
        assert elements.jumped(own, theirs) == [77]
    assert elements.jumped(own, theirs, allowance=20.0) == []
    own[77] = theirs[77] = math.nan
    assert elements.jumped(own, theirs) == []


_NS = st.integers(0, 10**9)


@given(st.integers(1, 10**10), _NS, _NS, _NS)
def test_checks_stay_within_one_percent(step_ns, trace_ns, reading_ns, exchange_ns):
    timing = Timing(step_ns, min(trace_ns, reading_ns), reading_ns, exchange_ns)
    pace = pace_of([timing], None)
    spent_ns = timing.trace_ns / pace.trace_every + (reading_ns + exchange_ns) / pace.compare_every
    assert spent_ns < 0.01 * step_ns
    assert pace.compare_every <= MAX_TRACED_STEPS * pace.trace_every


def test_slow_steps_are_all_compared_and_an_interval_is_kept():
    timings = [Timing(10**9, 10**6, 4 * 10**6, 10**5), Timing(10**9, 10**6, 4 * 10**6, 10**9)]
    assert pace_of(timings, None) == (1, 1)
    assert pace_of([Timing(10**6, 10**6, 10**6, 0)], 5) == (5, 5)


@given(
    st.lists(st.integers(-(2**62), 2**62), min_size=3, max_size=3),
    st.integers(0, 2),
    st.integers(0, 61),
)
def test_balances_cancel_out_only_while_holders_agree(sound, culprit, bit):
    layout = Layout(tuple("abc"), ((0, 1), (1, 2), (2, 0, 1)))
    ranks = [Holders(SimpleNamespace(rank=rank), layout, [""] * 3) for rank in range(3)]
    held = [{piece: sound[piece] for piece in layout.held_by(rank)} for rank in range(3)]
    assert sum(map(Holders.balance, ranks, held)) % BALANCE_MODULUS == 0
    held[culprit][2] ^= 1 << bit
    assert sum(map(Holders.balance, ranks, held)) % BALANCE_MODULUS != 0


class Echo:
    """All other ranks send what this one does."""

    rank, world_size = 0, 64

    def all_gather(self, row):
        self.sent_bytes = row.nbytes
        return row.expand(self.world_size, -1)


def test_a_rank_sends_a_few_numbers_however_many_tensors_it_has():
    group = Echo()
    holders = Holders(group, Layout(("a",) * 64), [""] * 64)
    compared = holders.compare({COMMON: {str(n): n for n in range(5000)}}, {}, Timing(0, 0, 0, 0))
    assert (compared.state, compared.trace, group.sent_bytes) == ([], [], 48)


@pytest.mark.parametrize(("workers", "every"), [(1, 5), (2, -1)])
def test_an_interval_that_cannot_act_is_refused(workers, every):
    with pytest.raises(InvalidSpec, match=r"health\.compare_every_n_steps"):
        job(workers=workers, health={"compare_every_n_steps": every})


@pytest.mark.parametrize(
    ("every", "saves_every", "due"),
    [(196, None, 396), (196, 200, 401), (50, 200, 250), (300, 200, 601)],
)
def test_a_checkpoint_spares_the_comparison_just_before_it(every, saves_every, due):
    assert next_compared(200, every, saves_every) == due
