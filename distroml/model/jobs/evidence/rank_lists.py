"""A short form for long lists of ranks, which mostly consist of a few evenly spaced runs. Pure.

In a packed list, ``first, -step, last`` stands for such a run. Ranks are never negative, so a plain list is a packed one too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

MAX_PLAIN: Final = 16
"""The length up to which a list stays as it is."""


def packed(ranks: Sequence[int]) -> tuple[int, ...]:
    """Return ranks in their order, with each ascending run of four or more as three numbers."""
    if len(ranks) <= MAX_PLAIN or min(ranks) < 0:
        return tuple(ranks)
    short: list[int] = []
    first = 0
    while first < len(ranks):
        step = ranks[first + 1] - ranks[first] if first + 1 < len(ranks) else 0
        last = first
        while step > 0 and last + 1 < len(ranks) and ranks[last + 1] - ranks[last] == step:
            last += 1
        is_run = last - first >= 3
        short += (ranks[first], -step, ranks[last]) if is_run else (ranks[first],)
        first = (last if is_run else first) + 1
    return tuple(short)


def unpacked(ranks: Sequence[int]) -> tuple[int, ...]:
    """Return all ranks of a packed list. If that was cut off within a run, the run has only its first rank."""
    if min(ranks, default=0) >= 0:
        return tuple(ranks)
    return tuple(rank for run in _runs(ranks) for rank in run)


def named(ranks: Iterable[int], most: int) -> tuple[int, ...]:
    """Return ranks in ascending order as at most ``most`` numbers. They are packed only if they are more."""
    ordered = sorted(ranks)
    return tuple(ordered) if len(ordered) <= most else packed(ordered)[:most]


def count_of(ranks: Sequence[int]) -> int:
    """Return the number of ranks in a packed list."""
    return sum(map(len, _runs(ranks)))


def _runs(ranks: Sequence[int]) -> Iterator[range]:
    at = 0
    while at < len(ranks):
        first, step, last = (*ranks[at : at + 3], 0, 0)[:3]
        is_run = step < 0
        yield range(first, max(first, last) + 1, -step) if is_run else range(first, first + 1)
        at += 3 if is_run else 1
