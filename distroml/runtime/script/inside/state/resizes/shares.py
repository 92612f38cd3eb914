"""How the batches of the new ranks line up with those of the old ones. Pure."""

from __future__ import annotations

from fractions import Fraction
from typing import NamedTuple


class Extent(NamedTuple):
    """How one rank's loader divides an epoch, as far as that is known."""

    batch_size: int | None = None
    length: int | None = None
    """The number of batches."""


def between(old: Extent, new: Extent, ranks: Fraction, *, is_divided: bool = True) -> Fraction:
    """Return how many new batches have as many samples, over all ranks, as one old batch.

    The lengths are rounded, so they only choose among the exact ratios.

    Args:
        ranks: the old number of ranks over the new one.
        is_divided: whether the old ranks read different samples, which decides for a stream.
    """
    sizes = Fraction(old.batch_size, new.batch_size) if old.batch_size and new.batch_size else None
    if not (old.length and new.length):
        return Fraction(1) if sizes is None else sizes * (ranks if is_divided else 1)
    exact = (Fraction(1), ranks) if sizes is None else (sizes * ranks, sizes)
    fitting = [ratio for ratio in exact if is_scaled(old.length, new.length, ratio)]
    lengths = Fraction(new.length, old.length)
    return min(fitting, key=lambda ratio: abs(ratio - lengths), default=lengths)


def is_scaled(old: int, new: int, ratio: Fraction) -> bool:
    """Return whether two counts may be rounded from numbers with this ratio."""
    return abs(new - old * ratio) < max(Fraction(1), ratio)


def consumed(count: int, share: Fraction, old: Extent, new: Extent) -> int:
    """Return how many new batches are done after ``count`` old ones. It rounds down, so that no sample is left out."""
    if old.length and new.length and count >= old.length:
        return new.length
    done = int(count * share)
    return done if new.length is None else min(done, new.length)


def of_numbers(old: range, new: range, ranks: Fraction) -> Fraction | None:
    """Return how many items of a loop over numbers stand for one, or None if its numbers do not follow the ranks."""
    is_in_line = new.step == old.step and (new.start - old.start) % old.step == 0
    if not old or (is_in_line and new.stop == old.stop):
        return None
    if is_scaled(len(old), len(new), ranks) and len(new) != len(old):
        return ranks
    return Fraction(1) if not is_in_line and abs(len(new) - len(old)) <= 1 else None


def widened(batch_size: int, meant_for: int, ranks: int) -> int:
    """Return the batch for each of ``ranks`` that comes closest to the global batch of ``meant_for`` ranks."""
    return max(1, (2 * batch_size * meant_for + ranks) // (2 * ranks))
