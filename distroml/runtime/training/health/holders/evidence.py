"""The evidence of a difference between holders, and the rules that assign blame by majority or replay. No I/O."""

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
"""The most ranks named per side. These three limits keep the evidence within ``MAX_EVIDENCE_BYTES``."""
MAX_ELEMENTS = 8
"""The most differing elements in one tensor that are plausibly flipped bits."""
CONTROLS = 16
MARGIN = 3.0
"""The factor by which wrong values must be farther from the replay than the other side and the controls."""


class ComparisonPoint(IntEnum):
    """The occasions on which ranks that hold copies of the same state compare them."""

    AFTER_STEP = 0
    BEFORE_ALIGNMENT = 1
    IN_ALIGNMENT = 2
    HANDING_ON = 3
    LATER = 4
    """A comparison that another check requests, or one within the next step."""


class Difference(Struct, frozen=True):
    """A tensor, or the weights used in one step, whose fingerprint differs between the ranks that hold it."""

    piece: int
    name: str
    sides: dict[int | None, list[int]]
    """The ranks grouped by fingerprint, with None for ranks that do not have the entry."""


class Side(Struct, frozen=True, array_like=True):
    """A group of ranks whose copies of a tensor agreed with each other."""

    holders: tuple[Suspect, ...]
    fingerprint: int | None
    values: tuple[float, ...] = ()
    """This side's elements at ``Clue.indices``."""


class Clue(Struct, frozen=True, array_like=True):
    """Sampled elements of a tensor that differed between ranks, stored for comparison with a replay."""

    piece: int
    name_crc: int
    indices: tuple[int, ...]
    """The indices of differing elements, followed by **controls** that did not differ.

    The controls show how far corrupt gradients have moved all copies away from the replay.
    """
    differing: int
    epsilon: float
    sides: tuple[Side, ...]


class Onset(Struct, frozen=True, array_like=True):
    """The first traced step at which ranks computed with different weights."""

    piece: int
    step: int
    agreed_step: int
    """The step of the preceding trace entry."""
    sides: tuple[Side, ...]


class Evidence(Struct, frozen=True, array_like=True, kw_only=True):
    """A description of a difference between holders, stored in ``Anomaly.evidence`` for the replay."""

    step: int
    """The number of steps completed when the difference was found."""
    moment: ComparisonPoint
    scope: Scope
    what: str
    """A human-readable description of what differed."""
    signature: int = 0
    """A hash of all differences in the state."""
    is_broad: bool = False
    clues: tuple[Clue, ...] = ()
    onset: Onset | None = None
    outvoted: tuple[Suspect, ...] = ()
    record: HolderRecord = HolderRecord()


class Sample(Struct, frozen=True, array_like=True):
    """One holder's fingerprint and elements of a clue's tensor during the replay."""

    fingerprint: int
    values: tuple[float, ...]


def witnesses(ranks: Sequence[int], piece: int, copied: Set[tuple[int, int]]) -> list[int]:
    """Return the ``ranks`` that did not just receive ``piece`` from another rank, or all if every one did."""
    return [rank for rank in ranks if (piece, rank) not in copied] or list(ranks)


def majority(
    difference: Difference, copied: Set[tuple[int, int]] = frozenset()
) -> list[int] | None:
    """Return the group of agreeing ranks that has more than half of the votes, or None.

    ``copied`` has the (piece, rank) pairs that were just received from another rank. They add no vote; see
    ``witnesses``.
    """
    sides = list(difference.sides.values())
    votes = [len(witnesses(side, difference.piece, copied)) for side in sides]
    return next((side for side, n in zip(sides, votes, strict=True) if 2 * n > sum(votes)), None)


def outvoted(differences: Iterable[Difference], copied: Set[tuple[int, int]]) -> list[int]:
    """Return the ranks that a ``majority`` contradicts in any of ``differences``."""
    ranks: set[int] = set()
    for difference in differences:
        if (right := majority(difference, copied)) is not None:
            wrong = (side for side in difference.sides.values() if side is not right)
            ranks.update(
                rank for side in wrong for rank in witnesses(side, difference.piece, copied)
            )
    return sorted(ranks)


def correct_side(difference: Difference, changed: Set[int], faulty: Set[int]) -> list[int] | None:
    """Return the ranks whose copy is correct, or None if unknown. No update may have used a corrupt copy.

    Args:
        changed: ranks whose copy has changed since all agreed, although no update was made.
        faulty: ranks on hosts that have been wrong repeatedly.
    """
    sides = list(difference.sides.values())
    if changed:
        return next((side for side in sides if changed.isdisjoint(side)), None)
    healthy = [side for side in sides if not faulty >= set(side)]
    return healthy[0] if len(healthy) == 1 else majority(difference)


def is_reproduced(first: Evidence, again: Evidence, *, is_deterministic: bool) -> bool:
    """Return whether the replay reproduced the difference. A hardware fault would hit other steps or bits."""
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
    """Return whether a rank that was repeatedly wrong on one host is now wrong on another."""
    faulty = record.faulty_nodes
    ranks = {suspect.rank for suspect in record.culprits if suspect.node in faulty}
    return any(suspect.rank in ranks and suspect.node not in faulty for suspect in suspects)


def wrong_by_replay(
    evidence: Evidence, samples: Mapping[int, Sequence[Sample]], traced: Sequence[int]
) -> tuple[Suspect, ...]:
    """Return the ranks whose earlier copies the replay contradicts, or none if it is inconclusive.

    Args:
        samples: each holder's replayed values, keyed by index in ``evidence.clues``.
        traced: each holder's replayed weight fingerprint at the first step that had differed.
    """
    verdicts = [_by_clue(clue, samples.get(at, ())) for at, clue in enumerate(evidence.clues)]
    wrong = {suspect for verdict in verdicts for suspect in verdict}
    if evidence.onset is not None and len(set(traced)) == 1:
        exactly = _but_for(evidence.onset.sides, traced[0])
        holders = {
            suspect for clue in evidence.clues for side in clue.sides for suspect in side.holders
        }
        # Ranks that only gathered the weights from the culprit hold no part of the state that differs.
        wrong = (exactly & holders if holders else exactly) or wrong
    is_clear = all(any(wrong.isdisjoint(side.holders) for side in c.sides) for c in evidence.clues)
    return tuple(sorted(wrong, key=lambda suspect: suspect.rank)) if is_clear else ()


def _by_clue(clue: Clue, samples: Sequence[Sample]) -> set[Suspect]:
    is_whole = len({sample.fingerprint for sample in samples}) == 1
    if is_whole and (wrong := _but_for(clue.sides, samples[0].fingerprint)):
        return wrong
    right = _agreed([sample.values for sample in samples])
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
    """Return the holders whose fingerprint is not ``right``, or none if no side has that fingerprint."""
    wrong = [side for side in sides if side.fingerprint != right]
    return (
        {suspect for side in wrong for suspect in side.holders}
        if len(wrong) < len(sides)
        else set()
    )


def _agreed(by_holder: Sequence[Sequence[float]]) -> list[float] | None:
    """Return the median of the holders' replayed values, or None if there are only two and they disagree.

    The replay may itself be corrupt, or be rounded differently on each holder.
    """
    columns = list(zip(*by_holder, strict=False))
    if len(by_holder) == 2 and not all(math.isclose(*column, rel_tol=1e-3) for column in columns):
        return None
    return [statistics.median_low(column) for column in columns] or None


def _distance(some: Sequence[float], others: Sequence[float]) -> float:
    distances = (0.0 if a == b else abs(a - b) for a, b in zip(some, others, strict=True))
    return max(
        (math.inf if math.isnan(distance) else distance for distance in distances), default=0.0
    )


def _fingerprints(onset: Onset) -> tuple[int, set[int | None]]:
    return onset.step, {side.fingerprint for side in onset.sides}
