"""Examples and seeded properties of the choice of a recovery's source."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import NamedTuple

import pytest

from distroml.model.layout.pieces import COMMON, Layout
from distroml.model.layout.recovery_plan import (
    Expected,
    FromCheckpoint,
    FromPeers,
    FromScratch,
    Lost,
    Position,
    RankMemory,
    Saved,
    plan_recovery,
)
from distroml.model.layout.versions import Holding, Move

NEW = RankMemory()
TWO_PIECES = Layout(("a", "b"), ((0,), (1,)))
STEPS = range(4)


def replica(step: int, *, evaluated: bool = False, generation: int = 1) -> RankMemory:
    return RankMemory([Position(step, evaluated)], None, generation, has_started=True)


def shard(pieces: dict[int, list[int]]) -> RankMemory:
    holding = Holding({step: [COMMON, *held] for step, held in pieces.items()}, generation=1)
    return replace(replica(max(pieces)), holding=holding)


def test_the_lowest_of_the_furthest_ranks_is_the_source() -> None:
    evaluated = replica(5, evaluated=True)
    ranks = [NEW, replica(4, evaluated=True), replica(5), evaluated, evaluated]
    plan = plan_recovery(ranks, None, Saved(5))
    assert (plan.step, plan.source, plan.behind) == (5, 3, [0, 1, 2])


def test_a_replica_of_another_lineage_is_overwritten() -> None:
    assert plan_recovery([replica(5), replace(replica(5), lineage=(2,))], None, None).behind == [1]


def test_the_source_rolls_back_to_the_last_complete_step() -> None:
    plan = plan_recovery([NEW, shard({4: [0, 1], 5: [1]})], TWO_PIECES, None)
    assert (plan.step, plan.source, plan.behind, plan.moves) == (4, 1, [0, 1], [Move(0, 1, 0)])


def test_pieces_outside_the_layout_are_required_too() -> None:
    ranks = [shard({5: [0]}), shard({5: [1]})]
    assert isinstance(plan_recovery(ranks, TWO_PIECES, Saved(2)), FromPeers)
    assert isinstance(plan_recovery(ranks, TWO_PIECES, Saved(2), piece_count=3), FromCheckpoint)


@pytest.mark.parametrize("saved", [None, Saved(0, weights_only=True)])
def test_starting_over_needs_new_processes(saved: Saved | None) -> None:
    assert plan_recovery([shard({5: [0]}), NEW], TWO_PIECES, saved).needs_new_processes


def test_only_state_of_the_previous_generation_may_be_older_than_expected() -> None:
    expected = Expected(step=6, generation=3)
    assert plan_recovery([replica(5, generation=2)], None, None, expected=expected).step == 5
    for ranks in [NEW], [replica(5)], [replica(5), replica(4, generation=2)]:
        plan = plan_recovery(ranks, None, Saved(2), expected=expected)
        assert "has the 6 steps" in plan.reason
        assert not plan.needs_new_processes


class Case(NamedTuple):
    ranks: list[RankMemory]
    layout: Layout | None
    saved: Saved | None

    def parts(self, rank: int, step: int) -> set[int]:
        """Return the parts of ``step`` that a rank has in memory."""
        memory = self.ranks[rank]
        if memory.holding:
            return set(memory.holding.pieces.get(step, ()))
        return {COMMON for position in memory.positions if position.step == step}

    def is_complete(self, step: int) -> bool:
        available = set().union(*(self.parts(rank, step) for rank in range(len(self.ranks))))
        return available == ({COMMON, 0, 1, 2} if self.layout else {COMMON})


def random_case(rng: random.Random, *, sharded: bool) -> Case:
    def survivor() -> RankMemory:
        if sharded:
            return shard({step: rng.sample(range(3), 2) for step in rng.sample(STEPS, 2)})
        return replica(rng.choice(STEPS), evaluated=rng.random() < 0.5)

    size = rng.randint(2, 5)
    holders = tuple(tuple(rng.sample(range(size), 2)) for _ in range(3))
    return Case(
        [survivor() if rng.random() < 0.6 else NEW for _ in range(size)],
        Layout(tuple(rng.choices("ab", k=size)), holders) if sharded else None,
        rng.choice([None, Saved(rng.choice(STEPS))]),
    )


@pytest.fixture(scope="module", params=["replicated", "sharded"])
def cases(request: pytest.FixtureRequest) -> list[Case]:
    rng = random.Random(0)
    return [random_case(rng, sharded=request.param == "sharded") for _ in range(400)]


def test_no_recoverable_step_is_repeated(cases: list[Case]) -> None:
    outcomes = set()
    for case in cases:
        plan = plan_recovery(*case)
        outcomes.add(type(plan))
        newest = max(filter(case.is_complete, STEPS), default=-1)
        if case.saved and case.saved.step > newest:
            assert plan.saved == case.saved, case
        elif newest >= 0:
            assert plan.step == newest, case
        else:
            all_new = all(rank is NEW for rank in case.ranks)
            assert isinstance(plan, FromScratch if all_new else Lost), case
    assert outcomes >= {FromPeers, FromCheckpoint, FromScratch}


def test_transfers_give_every_rank_exactly_what_it_is_missing(cases: list[Case]) -> None:
    for case in cases:
        if not isinstance(plan := plan_recovery(*case), FromPeers):
            continue
        assert COMMON in case.parts(plan.source, plan.step), case
        assert all(move.piece in case.parts(move.source, plan.step) for move in plan.moves), case
        (position,) = case.ranks[plan.source].positions
        for rank, memory in enumerate(case.ranks):
            is_current = position.step == plan.step and position in memory.positions
            assert (rank not in plan.behind) == is_current, case
            needed = set(case.layout.held_by(rank) if case.layout else ())
            received = [move.piece for move in plan.moves if move.target == rank]
            assert received == sorted(needed - case.parts(rank, plan.step)), case


def test_stale_ranks_never_resume_before_the_expected_step(cases: list[Case]) -> None:
    for case in cases:
        plan = plan_recovery(*case, expected=Expected(step=2, generation=3))
        if any(map(case.is_complete, STEPS[2:])) or (case.saved and case.saved.step >= 2):
            assert plan == plan_recovery(*case), case
        else:
            assert isinstance(plan, Lost), case
