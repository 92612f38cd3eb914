"""Compares several passes over a step, to find each shard's correct result and the ranks that miscalculated."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

NOT_FINITE: Final = "not finite"
"""The ``Result.value`` of every non-finite result, whatever its bits."""
MIN_REPEATS: Final = 2
"""The fewest repeats after a mismatch.

By then nondeterministic code has differed on most hosts, and a faulty host has had a second try.
"""
MAX_REPEATS: Final = 6


class Result(NamedTuple):
    """The result of one shard in one pass."""

    rank: int
    unit: Hashable
    """The fault domain that computed the result: the nodes or GPUs of the ranks involved."""
    value: Hashable | None
    """A value that is equal for identical results, or None if too little was recorded."""
    draws: int | None = None
    """A value that is equal for passes that drew the same random numbers, or None if it was not recorded."""


Pass = Sequence[Result]
"""The results of one pass, in shard order."""


class Error(NamedTuple):
    """A result that differs from the shard's correct one."""

    number: int
    """The index of the pass."""
    shard: int
    rank: int
    is_finite: bool
    is_transient: bool
    """Whether the same rank has also produced the correct result."""


class Outcome(Enum):
    CONFIRMED = auto()
    """The latest pass is correct for all shards."""
    OPEN = auto()
    """More passes are needed."""
    PERSISTENT = auto()
    """The correct results are known, but some rank keeps miscalculating its own shard."""
    DISPUTED = auto()
    """Ranks repeat results that differ, and no majority decides."""
    IRREPRODUCIBLE = auto()
    """Some shard never produced the same result twice."""
    SELECTIVE = auto()
    """Ranks are consistently wrong for some shards only, as a cache in the user's code would cause."""
    OTHER_DRAWS = auto()
    """Some rank keeps getting another result for its own shard, and draws other random numbers for it."""
    REPEATABLE = auto()
    """Some rank gets the same other result for its own shard each time, as code that only it runs would cause."""


@dataclass(frozen=True)
class Verdict:
    outcome: Outcome
    sound: tuple[Hashable | None, ...]
    """The correct value of each shard, or None where it is undecided."""
    errors: tuple[Error, ...]


def judge(
    passes: Sequence[Pass],
    repeats: int,
    *,
    has_user_code: bool = False,
    may_depend_on_rank: bool = False,
) -> Verdict:
    """Return the verdict on the last of ``passes``, in which each rank computed its own shards.

    Args:
        repeats: the number of times that the step has been withdrawn for these passes.
        has_user_code: whether a process may hold hidden state. Mismatches are then repeated until that cause is ruled
            out.
        may_depend_on_rank: whether a result that a rank always repeats may be its code's, and so is no error.
    """
    by_shard = list(zip(*passes, strict=True))
    sound = tuple(map(correct_value, by_shard))
    errors = tuple(
        error
        for shard, results in enumerate(by_shard)
        for error in _errors(shard, results, sound[shard])
    )
    undecided = [results for results, value in zip(by_shard, sound, strict=True) if value is None]
    is_sound = not undecided and all(error.number < len(passes) - 1 for error in errors)
    # Such a pass has computed something else, so it says nothing about its host.
    drawn = {
        error
        for error in errors
        if _drew_otherwise(error, by_shard[error.shard], sound[error.shard])
    }
    may_be_kept = has_user_code and all(
        error.is_finite and not error.is_transient for error in errors
    )
    if errors and may_be_kept and _are_selective(errors, passes):
        outcome = Outcome.OPEN if repeats < MAX_REPEATS else Outcome.SELECTIVE
    elif is_sound and (repeats >= MIN_REPEATS or not any(error.is_finite for error in errors)):
        outcome = Outcome.CONFIRMED
    elif repeats < MAX_REPEATS:
        outcome = Outcome.OPEN
    elif not undecided:
        latest = [error for error in errors if error.number == len(passes) - 1]
        if not drawn.isdisjoint(latest):
            outcome = Outcome.OTHER_DRAWS
        elif may_depend_on_rank and any(
            _is_repeatable(error, by_shard[error.shard]) for error in latest
        ):
            outcome = Outcome.REPEATABLE
        else:
            outcome = Outcome.PERSISTENT
    elif all(map(_repeated, undecided)):
        outcome = Outcome.DISPUTED
    else:
        outcome = Outcome.IRREPRODUCIBLE
    return Verdict(outcome, sound, tuple(error for error in errors if error not in drawn))


def correct_value(results: Sequence[Result]) -> Hashable | None:
    """Return a shard's correct value by majority vote, or None if it is undecided.

    The correct value has occurred at least twice, and no other repeated value comes from more nodes or GPUs.
    """
    known = [result for result in results if result.value is not None]
    if len({result.value for result in known}) == 1:
        return known[0].value if len(known) > 1 else None
    by_unit = len({result.unit for result in known}) > 1
    votes = [(result.unit if by_unit else result.rank, result.value) for result in known]
    voters: dict[Hashable, set[Hashable]] = defaultdict(set)
    for voter, value in votes:
        voters[value].add(voter)
    counts = _repeated(known)
    # No fault turns NaN into the same finite bits twice.
    strength = {value: (len(voters[value]), value != NOT_FINITE) for value in counts}
    best = [value for value in counts if strength[value] == max(strength.values())]
    if len(best) > 1 and all(voters[value] == voters[best[0]] for value in best):
        best = [value for value in best if counts[value] == max(map(counts.__getitem__, best))]
    if len(best) != 1:
        return None
    # A single voter may be repeating its own error, so it wins only once every voter has had a second try.
    tries = Counter(voter for voter, _ in votes)
    return best[0] if len(voters[best[0]]) > 1 or min(tries.values()) > 1 else None


def may_blame(erring: set[Hashable], units: set[Hashable]) -> bool:
    """Return whether the ``erring`` nodes or GPUs are few enough to blame: one, or at most half of ``units``.

    If most of them fail at once, the cause is taken to be the code.
    """
    return len(erring) == 1 or 0 < 2 * len(erring) <= len(units)


def _are_selective(errors: Sequence[Error], passes: Sequence[Pass]) -> bool:
    """Return whether each erring rank always gives a shard the same wrong value, and has also had a pass without an error.

    A faulty host usually errs either at random or whatever it computes.
    """
    values = {
        (error.rank, error.shard, passes[error.number][error.shard].value) for error in errors
    }
    if len(values) > len({(error.rank, error.shard) for error in errors}):
        return False
    spoiled = {(error.rank, error.number) for error in errors}
    sound_once = {
        result.rank
        for number, results in enumerate(passes)
        for result in results
        if result.value is not None and (result.rank, number) not in spoiled
    }
    return sound_once.issuperset(error.rank for error in errors)


def _drew_otherwise(error: Error, results: Sequence[Result], sound: Hashable | None) -> bool:
    """Return whether the erring pass drew other random numbers than each pass with the shard's correct value."""
    draws = results[error.number].draws
    of_sound = {result.draws for result in results if result.value == sound} - {None}
    return draws is not None and bool(of_sound) and draws not in of_sound


def _is_repeatable(error: Error, results: Sequence[Result]) -> bool:
    """Return whether the erring rank has given the shard the same finite value in all its passes."""
    values = {result.value for result in results if result.rank == error.rank} - {None}
    return error.is_finite and len(values) == 1


def _repeated(results: Sequence[Result]) -> dict[Hashable, int]:
    counts = Counter(result.value for result in results if result.value is not None)
    return {value: count for value, count in counts.items() if count > 1}


def _errors(shard: int, results: Sequence[Result], sound: Hashable | None) -> list[Error]:
    right = {result.rank for result in results if result.value == sound}
    return [
        Error(number, shard, result.rank, result.value != NOT_FINITE, result.rank in right)
        for number, result in enumerate(results)
        if sound is not None and result.value not in (None, sound)
    ]
