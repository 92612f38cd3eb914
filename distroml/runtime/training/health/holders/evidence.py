"""What is known of a difference between holders, and what follows from it and from its replay. Pure."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence, Set
from enum import IntEnum

from msgspec import Struct

from distroml.model.jobs.health import Suspect
from distroml.runtime.training.health.holders.record import HolderRecord, Scope

MAX_CLUES = 2
MAX_SIDES = 2
MAX_NAMED = 2
"""Ranks of each side. These limits keep the evidence within ``MAX_EVIDENCE_BYTES``."""
MAX_ELEMENTS = 8
"""More that differ in one tensor are hardly flipped bits."""
CONTROLS = 16
MARGIN = 3.0
"""So many times farther from the replay than the other side, and than the controls, are the wrong values."""


class Moment(IntEnum):
    """Where between two steps holders compare."""

    AFTER_STEP = 0
    BEFORE_ALIGNMENT = 1
    IN_ALIGNMENT = 2
    HANDING_ON = 3
    LATER = 4
    """For another check, or within the next step."""


class Difference(Struct, frozen=True):
    """A tensor, or an entry of the trace, of which holders have different fingerprints."""

    piece: int
    name: str
    sides: dict[int | None, list[int]]
    """The ranks by fingerprint; None: they lack it."""


class Side(Struct, frozen=True, array_like=True):
    """Holders that agreed with each other."""

    holders: tuple[Suspect, ...]
    fingerprint: int | None
    values: tuple[float, ...] = ()
    """At ``Clue.indices``."""


class Clue(Struct, frozen=True, array_like=True):
    """Some elements of a tensor that differed."""

    piece: int
    name_crc: int
    indices: tuple[int, ...]
    """Of elements that differed, then of **controls**, which did not: they show how far spoiled gradients have led all astray."""
    differing: int
    epsilon: float
    sides: tuple[Side, ...]


class Onset(Struct, frozen=True, array_like=True):
    """The first entry of the trace that differed."""

    piece: int
    step: int
    agreed_step: int
    """That of the entry before it."""
    sides: tuple[Side, ...]


class Evidence(Struct, frozen=True, array_like=True, kw_only=True):
    """``Anomaly.evidence``."""

    step: int
    """Steps completed."""
    moment: Moment
    scope: Scope
    what: str
    """For people."""
    signature: int = 0
    """Of all that differed in the state."""
    is_broad: bool = False
    clues: tuple[Clue, ...] = ()
    onset: Onset | None = None
    outvoted: tuple[Suspect, ...] = ()
    record: HolderRecord = HolderRecord()


class Sample(Struct, frozen=True, array_like=True):
    """What one holder has of a clue in the replay."""

    fingerprint: int
    values: tuple[float, ...]


def witnesses(ranks: Sequence[int], piece: int, copied: Set[tuple[int, int]]) -> list[int]:
    """Those of a side that have not just got the piece from another rank, if there are any."""
    return [rank for rank in ranks if (piece, rank) not in copied] or list(ranks)


def majority(
    difference: Difference, copied: Set[tuple[int, int]] = frozenset()
) -> list[int] | None:
    """The side that has more than half of the witnesses."""
    sides = list(difference.sides.values())
    votes = [len(witnesses(one, difference.piece, copied)) for one in sides]
    return next((one for one, n in zip(sides, votes, strict=True) if 2 * n > sum(votes)), None)


def outvoted(differences: Iterable[Difference], copied: Set[tuple[int, int]]) -> list[int]:
    """The ranks that a majority contradicts."""
    found: set[int] = set()
    for one in differences:
        if (right := majority(one, copied)) is not None:
            wrong = (side for side in one.sides.values() if side is not right)
            found.update(rank for side in wrong for rank in witnesses(side, one.piece, copied))
    return sorted(found)


def sound_side(difference: Difference, changed: Set[int], faulty: Set[int]) -> list[int] | None:
    """Whose copy is right, if no update has been made from a corrupt one; None if that is not known.

    Args:
        changed: ranks whose copy has changed since all agreed, although no update was made.
        faulty: ranks on hosts that have been wrong repeatedly.
    """
    sides = list(difference.sides.values())
    if changed:
        return next((one for one in sides if changed.isdisjoint(one)), None)
    healthy = [one for one in sides if not faulty >= set(one)]
    return healthy[0] if len(healthy) == 1 else majority(difference)


def comes_again(first: Evidence, again: Evidence, *, is_deterministic: bool) -> bool:
    """Whether the replay has made the same difference. Faults of hosts strike at other steps, or other bits."""
    if first.scope is not again.scope:
        return False
    if first.signature and (first.step, first.signature) == (again.step, again.signature):
        return True
    before, now = first.onset, again.onset
    if before is None or now is None:
        begins_alike = before is now and first.step == again.step
    elif first.scope is Scope.TRACE and _fingerprints(before) == _fingerprints(now):
        return True
    else:
        begins_alike = before.agreed_step < now.step <= before.step
    # Random numbers or kernels that are not reproducible give other bits each time.
    return begins_alike and ((first.is_broad and again.is_broad) or not is_deterministic)


def follows_the_rank(record: HolderRecord, suspects: Sequence[Suspect]) -> bool:
    """Whether a rank that was wrong again and again on one host is now wrong on another."""
    faulty = record.faulty_nodes
    ranks = {one.rank for one in record.culprits if one.node in faulty}
    return any(one.rank in ranks and one.node not in faulty for one in suspects)


def wrong_by_replay(
    evidence: Evidence, samples: Mapping[int, Sequence[Sample]], traced: Sequence[int]
) -> tuple[Suspect, ...]:
    """The holders that the replay contradicts; none if it does not decide.

    Args:
        samples: those of all holders, by the number of the clue.
        traced: their entries of the trace at the onset.
    """
    verdicts = [_by_clue(one, samples.get(at, ())) for at, one in enumerate(evidence.clues)]
    wrong = {one for verdict in verdicts for one in verdict}
    if evidence.onset is not None and len(set(traced)) == 1:
        exactly = _but_for(evidence.onset.sides, traced[0])
        holders = {one for clue in evidence.clues for side in clue.sides for one in side.holders}
        # Ranks that only gathered the weights from the culprit hold no part of the state that differs.
        wrong = (exactly & holders if holders else exactly) or wrong
    is_clear = all(any(wrong.isdisjoint(one.holders) for one in c.sides) for c in evidence.clues)
    return tuple(sorted(wrong, key=lambda one: one.rank)) if is_clear else ()


def _by_clue(clue: Clue, samples: Sequence[Sample]) -> set[Suspect]:
    is_whole = len({one.fingerprint for one in samples}) == 1
    if is_whole and (wrong := _but_for(clue.sides, samples[0].fingerprint)):
        return wrong
    right = _agreed([one.values for one in samples])
    if right is None or not all(len(side.values) == len(right) for side in clue.sides):
        return set()
    count = clue.differing
    near, far = sorted(clue.sides, key=lambda side: _distance(side.values[:count], right[:count]))
    least = _distance(near.values[:count], right[:count])
    rounding = clue.epsilon * max(map(abs, right[:count]))
    noise = max(least, rounding, _distance(near.values[count:], right[count:]))
    is_far = _distance(far.values[:count], right[:count]) > MARGIN * noise
    return set(far.holders) if is_far else set()


def _but_for(sides: Sequence[Side], right: int) -> set[Suspect]:
    """The holders of all sides but the one with the ``right`` fingerprint; none if no side has it."""
    wrong = [side for side in sides if side.fingerprint != right]
    return {one for side in wrong for one in side.holders} if len(wrong) < len(sides) else set()


def _agreed(by_holder: Sequence[Sequence[float]]) -> list[float] | None:
    """The values of the replay, which may be corrupt in its turn, or rounded in several ways."""
    columns = list(zip(*by_holder, strict=False))
    if len(by_holder) == 2 and not all(math.isclose(*one, rel_tol=1e-3) for one in columns):
        return None
    return [statistics.median_low(one) for one in columns] or None


def _distance(some: Sequence[float], others: Sequence[float]) -> float:
    apart = (0.0 if a == b else abs(a - b) for a, b in zip(some, others, strict=True))
    return max((math.inf if math.isnan(one) else one for one in apart), default=0.0)


def _fingerprints(onset: Onset) -> tuple[int, set[int | None]]:
    return onset.step, {side.fingerprint for side in onset.sides}
