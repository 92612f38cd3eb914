"""Sets of steps, represented as sorted, non-adjacent, inclusive ``(first, last)`` ranges."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from operator import itemgetter

Ranges = tuple[tuple[int, int], ...]
MAX_SHOWN = 8


def merged(*given: Iterable[int | tuple[int, int]]) -> Ranges:
    """Return the union of single steps and ranges, given in any order."""
    pairs = (
        (entry, entry) if isinstance(entry, int) else entry
        for entries in given
        for entry in entries
    )
    ranges: list[tuple[int, int]] = []
    for first, last in sorted(pairs):
        if ranges and first <= ranges[-1][1] + 1:
            ranges[-1] = (ranges[-1][0], max(last, ranges[-1][1]))
        else:
            ranges.append((first, last))
    return tuple(ranges)


def range_of(ranges: Ranges, step: int) -> tuple[int, int] | None:
    """Return the range that contains ``step``, or None."""
    at = bisect_right(ranges, step, key=itemgetter(0))
    return ranges[at - 1] if at and step <= ranges[at - 1][1] else None


def until(ranges: Ranges, step: int) -> Ranges:
    """Return the steps up to and including ``step``."""
    return tuple((first, min(last, step)) for first, last in ranges if first <= step)


def after(ranges: Ranges, step: int) -> Ranges:
    """Return the steps after ``step``."""
    return tuple((max(first, step + 1), last) for first, last in ranges if last > step)


def without(ranges: Ranges, others: Ranges) -> Ranges:
    """Return the steps of ``ranges`` that are not in ``others``."""
    left: list[tuple[int, int]] = []
    for first, last in ranges:
        begin = first
        for taken_first, taken_last in others[max(0, bisect_right(others, (first, 0)) - 1) :]:
            if taken_first > last:
                break
            if taken_first > begin:
                left.append((begin, taken_first - 1))
            begin = max(begin, taken_last + 1)
        if begin <= last:
            left.append((begin, last))
    return tuple(left)


def back_from(ranges: Ranges, step: int, others: int) -> int:
    """Return the step that lies ``others`` steps before ``step``, not counting steps in ``ranges``.

    The result is at least 1.
    """
    begin = step - others
    for first, last in reversed(until(ranges, step - 1)):
        if last < begin:
            break
        begin -= last - first + 1
    return max(1, begin)


def count(ranges: Ranges) -> int:
    return sum(last - first + 1 for first, last in ranges)


def steps_text(ranges: Ranges) -> str:
    """Format ranges for a message, as in ``step 7`` or ``steps 7, 20 to 24``."""
    shown = [str(first) if first == last else f"{first} to {last}" for first, last in ranges]
    more = f" and {count(ranges[MAX_SHOWN:])} more" * (len(ranges) > MAX_SHOWN)
    return f"step{'s' * (count(ranges) != 1)} {', '.join(shown[:MAX_SHOWN])}{more}"
