"""Decides where the ranks of a new generation get their training state.

Every rank calls ``plan_recovery`` with the same gathered inputs and gets the same plan, so no stale
report from outside the group can affect the choice. The sources, in order of preference, are:

1. the newest complete state in the ranks' memory, unless the checkpoint is newer;
2. the checkpoint;
3. the initial weights.

Adapter jobs and ``distroml.elastic`` scripts both use this plan, with replicated or sharded state.
All ranks must make the same decision, so changing one changes ``WORKER_PROTOCOL``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from distroml.model.layout.pieces import COMMON, Layout
from distroml.model.layout.versions import Holding, Move, Version, moves_to, newest_whole


class Position(NamedTuple):
    """The progress of a training state. A later position compares greater."""

    step: int
    """The number of completed steps."""
    evaluated: bool = False
    """Whether the evaluation that follows the last step has completed too."""


@dataclass(frozen=True)
class RankMemory:
    """The training state that one rank has in memory. The defaults describe a new process."""

    positions: Sequence[Position] = ()
    """The training positions, at most one per step, for which the rank has the unsharded part of the state."""
    holding: Holding | None = None
    """The pieces that the rank can send, or None if the state is replicated."""
    generation: int = 0
    """The last generation in which the rank completed a recovery, or 0."""
    has_started: bool = False
    """Whether the process has replaced its initial state, and so cannot start the run over."""
    lineage: tuple[int, ...] = ()
    """A tag that must be equal for two states at the same position to count as identical."""


class Saved(NamedTuple):
    """The newest checkpoint that the ranks can read."""

    step: int
    reader: int | None = None
    """The rank that reads the checkpoint for all, or None if each rank reads it."""
    weights_only: bool = False
    """Whether the checkpoint only supplies initial weights, in which case ``step`` is 0."""


class Expected(NamedTuple):
    """The step from which the coordinator expects a generation to resume."""

    step: int
    generation: int


@dataclass(frozen=True)
class FromPeers:
    """A plan to resume from state that the ranks have in memory."""

    step: int
    source: int
    """The rank that sends the common part, which is all of a replicated state."""
    behind: list[int]
    """The ranks that must load the common part. The source is among them if it must roll back."""
    held: list[list[int]]
    """The valid pieces of ``step`` that each rank already has, including ``COMMON``."""
    moves: list[Move]
    """The transfers that give each rank its pieces of the new layout."""
    reason: str


@dataclass(frozen=True)
class FromCheckpoint:
    """A plan to resume from the checkpoint."""

    saved: Saved
    reason: str


@dataclass(frozen=True)
class FromScratch:
    """A plan to start the run from its initial weights."""

    reason: str


@dataclass(frozen=True)
class Lost:
    """A plan to abandon the generation, because the state that it needs is gone."""

    reason: str
    needs_new_processes: bool = False
    """Whether the ranks that have started must be replaced, so that the run can start over."""


RecoveryPlan = FromPeers | FromCheckpoint | FromScratch | Lost


def plan_recovery(
    statuses: Sequence[RankMemory],
    layout: Layout | None,
    saved: Saved | None,
    *,
    expected: Expected | None = None,
    piece_count: int | None = None,
) -> RecoveryPlan:
    """Choose the state from which all ranks resume.

    Args:
        statuses: what each rank has in memory, in rank order.
        layout: the holders of each piece in the new generation, or None if the state is replicated.
        saved: the newest checkpoint, if there is one.
        expected: the coordinator's expectation, if it commits this job's checkpoints. It may still
            commit one of the previous generation, so the ranks must not resume from before that.
        piece_count: the number of pieces in a complete state, if ``layout`` does not place them all.
    """
    if piece_count is None:
        piece_count = len(layout.holders) if layout else 0
    saved_step = saved.step if saved else 0

    if version := newest_whole([_holding(status) for status in statuses], piece_count, saved_step):
        plan = _from_peers(statuses, layout, version)
        if expected and plan.step < expected.step:
            # State from the previous generation may be missing the very last step, but it is at
            # least as new as any checkpoint that was completed there.
            ranks = set(range(len(statuses)))
            contributors = ranks if layout else ranks.difference(plan.behind)
            if all(statuses[rank].generation < expected.generation - 1 for rank in contributors):
                return _short_of(expected)
        return plan

    starts_over = saved is None or saved.weights_only
    if starts_over and any(status.has_started for status in statuses):
        reason = "a piece of the state has no holder left, and no checkpoint has it"
        return Lost(reason, needs_new_processes=True)
    if expected and saved_step < expected.step:
        return _short_of(expected)
    if saved:
        reason = f"the ranks have no complete state of step {saved.step} or later in memory"
        return FromCheckpoint(saved, reason)
    return FromScratch("the ranks have no complete state in memory, and there is no checkpoint")


def furthest_rank(positions: Sequence[Position | None]) -> int | None:
    """Return the lowest rank with the latest position, or None if no rank has a position."""
    latest = max(filter(None, positions), default=None)
    return None if latest is None else positions.index(latest)


def _holding(status: RankMemory) -> Holding:
    """Return a rank's pieces, treating a replicated state as a common part without pieces."""
    return status.holding or Holding({position.step: [COMMON] for position in status.positions})


def _from_peers(
    statuses: Sequence[RankMemory], layout: Layout | None, version: Version
) -> FromPeers:
    """Plan the transfers that bring every rank to ``version``."""
    step, held = version
    positions = [
        next((position for position in status.positions if position.step == step), None)
        if COMMON in pieces
        else None
        for status, pieces in zip(statuses, held, strict=True)
    ]
    source = furthest_rank(positions)
    if source is None:  # only rollback copies are left, and all predate the step's evaluation
        source = next(rank for rank, pieces in enumerate(held) if COMMON in pieces)
    behind = [
        rank
        for rank, position in enumerate(positions)
        if position is None
        or position != positions[source]
        or statuses[rank].lineage != statuses[source].lineage
    ]
    moves = moves_to(layout, held) if layout else []
    reason = f"step {step} is the newest of which the ranks have a complete state in memory"
    return FromPeers(step, source, behind, held, moves, reason)


def _short_of(expected: Expected) -> Lost:
    return Lost(
        f"no rank that is left has the {expected.step} steps from which this generation was to resume"
    )
