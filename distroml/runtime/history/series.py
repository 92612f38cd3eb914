"""Metric series in compact arrays: merging generations and thinning out for a chart.

Pure: what ``queries`` has decoded goes in, the points of a chart come out.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from operator import itemgetter, lt, sub

from msgspec import Struct


class MetricPoint(Struct, frozen=True):
    """One value of a metric. Steps are 1-based: the value after ``step`` completed steps."""

    step: int
    value: float
    at: float
    """Unix seconds."""
    generation: int


@dataclass(slots=True)
class Column:
    """One metric of one stream, its steps strictly increasing."""

    generation: int
    steps: array[int] = field(default_factory=lambda: array("q"))
    values: array[float] = field(default_factory=lambda: array("d"))
    ats: array[float] = field(default_factory=lambda: array("d"))
    whole_from: int = 0
    """The first step from which no records were evicted; 0 if none ever were."""
    stands_for: array[int] | None = None
    """How many points each one stands for, once the column was thinned to save memory."""

    def add(self, step: int, value: float, at: float) -> bool:
        """Append a value; the same step again replaces it, an earlier step is ignored. Returns
        whether a point was added."""
        if self.steps and step <= self.steps[-1]:
            if step == self.steps[-1]:
                self.values[-1], self.ats[-1] = value, at
            return False
        self.steps.append(step)
        self.values.append(value)
        self.ats.append(at)
        if self.stands_for is not None:
            self.stands_for.append(1)
        return True

    def extend(self, steps: list[int], values: Sequence[float], ats: list[float]) -> int:
        """``add`` for many values. Returns the number of points added."""
        is_next = len(steps) > 1 and not (self.steps and steps[0] <= self.steps[-1])
        if not (is_next and all(map(lt, steps, steps[1:]))):
            return sum(map(self.add, steps, values, ats))
        self.steps.fromlist(steps)
        self.values.fromlist(list(values))
        self.ats.fromlist(ats)
        if self.stands_for is not None:
            self.stands_for.fromlist([1] * len(steps))
        return len(steps)

    def thin(self, max_points: int) -> int:
        """Downsample the points that are not thinned yet, keeping the curve's shape (``thin``).

        Returns the number of points removed.
        """
        count, first = len(self.steps), bisect_left(self.steps, self.whole_from)
        if count - first <= max_points:
            return 0
        kept = [*range(first), *(first + i for i in thin(self.values[first:], max_points))]
        reached = range(1, count + 1) if self.stands_for is None else [*accumulate(self.stands_for)]
        sums = [reached[index] for index in kept]
        self.stands_for = array("q", map(sub, sums, [0, *sums]))
        self.steps = array("q", map(self.steps.__getitem__, kept))
        self.values = array("d", map(self.values.__getitem__, kept))
        self.ats = array("d", map(self.ats.__getitem__, kept))
        return count - len(kept)

    def point(self, index: int) -> MetricPoint:
        return MetricPoint(self.steps[index], self.values[index], self.ats[index], self.generation)


class Piece(Struct, frozen=True):
    """The part of a column, ``start`` to ``end`` (exclusive), that no newer generation covers."""

    column: Column
    start: int
    end: int

    @property
    def count(self) -> int:
        """Its points, before the column was thinned."""
        if self.column.stands_for is None:
            return self.end - self.start
        return sum(self.column.stands_for[self.start : self.end])

    @property
    def whole_from(self) -> int:
        """The first step from which all recorded points are present; 0 if the whole piece is
        complete."""
        first, last = self.column.steps[self.start], self.column.steps[self.end - 1]
        whole_from = self.column.whole_from
        # Where nothing older is known, the column begins with the first whole step.
        if first < whole_from or (whole_from and self.start == 0):
            return min(whole_from, last + 1)
        return 0


def merge(columns: Iterable[Column], from_step: int, to_step: int) -> list[Piece]:
    """The visible pieces of the columns in step order, ``to_step`` included. Within a generation
    the first column wins.

    A generation covers all steps from the first to the last that it recorded, and hides older
    generations in that range. So each step has the value of the newest generation that passed it,
    even if generations recorded different steps. Steps that only an older one reached stay until a
    newer one gets there.
    """
    covered: list[tuple[int, int]] = []
    pieces: list[Piece] = []
    for column in sorted(columns, key=lambda column: -column.generation):
        if not column.steps:
            continue
        first, last = column.steps[0], column.steps[-1]
        for low, high in _uncovered(covered, max(first, from_step), min(last, to_step)):
            start, end = bisect_left(column.steps, low), bisect_right(column.steps, high)
            if start < end:
                pieces.append(Piece(column, start, end))
        covered = _union(covered, (first, last))
    return sorted(pieces, key=lambda piece: piece.column.steps[piece.start])


def _uncovered(covered: Sequence[tuple[int, int]], low: int, high: int) -> list[tuple[int, int]]:
    """The parts of ``low..high`` outside the sorted, disjoint intervals ``covered``; all ends inclusive."""
    parts: list[tuple[int, int]] = []
    for begin, end in covered:
        if begin > high:
            break
        if low < begin:
            parts.append((low, begin - 1))
        low = max(low, end + 1)
    if low <= high:
        parts.append((low, high))
    return parts


def _union(covered: Sequence[tuple[int, int]], new: tuple[int, int]) -> list[tuple[int, int]]:
    low, high = new
    apart: list[tuple[int, int]] = []
    for begin, end in covered:
        if end + 1 < low or begin > high + 1:
            apart.append((begin, end))
        else:
            low, high = min(low, begin), max(high, end)
    return sorted([*apart, (low, high)])


def thin(values: Sequence[float], max_points: int, steps: Sequence[int] | None = None) -> list[int]:
    """Indexes of at most ``max_points`` of ``values`` that keep the shape of their curve, ascending.

    The first and the last are kept; what is between is cut into equal buckets, and each bucket
    keeps its minimum and maximum (the first on ties). A bucket with a value that is not finite
    keeps the first such one and the highest finite one. Deterministic, so every node gets the same
    result.

    Args:
        steps: the values' steps, if some values stand for many; buckets then span equal numbers of
            steps.
    """
    count = len(values)
    if count <= max_points:
        return list(range(count))
    if max_points < 4:
        return [count - 1] if max_points == 1 else [0, count - 1][:max_points]
    buckets = (max_points - 2) // 2
    kept = {0, count - 1}
    if steps is None:
        bounds = [1 + bucket * (count - 2) // buckets for bucket in range(buckets + 1)]
    else:
        first, length = steps[0], steps[-1] - steps[0]
        inner = (first + bucket * length // buckets for bucket in range(1, buckets))
        bounds = [1, *(bisect_left(steps, step, 1, count - 1) for step in inner), count - 1]
    for start, end in pairwise(bounds):
        part = values[start:end]
        if not part:
            continue
        if math.isfinite(sum(part)):
            kept.add(start + part.index(min(part)))
            kept.add(start + part.index(max(part)))
        else:
            kept.update(start + index for index in _extremes_of_broken(part))
    return sorted(kept)


def _extremes_of_broken(part: Sequence[float]) -> set[int]:
    finite = [index for index, value in enumerate(part) if math.isfinite(value)]
    broken = next((i for i, value in enumerate(part) if not math.isfinite(value)), None)
    chosen = set() if broken is None else {broken}
    if finite:
        chosen.add(max(finite, key=lambda index: (part[index], -index)))
    return chosen


def thinned(pieces: Sequence[Piece], max_points: int) -> tuple[list[MetricPoint], list[float]]:
    """The points of a merged series, at most ``max_points`` of them (see ``thin``), and their ``means``.

    There are no means if no point is left out, or if some were already gone.
    """
    values: array[float] = array("d")
    steps: array[int] = array("q")
    starts: list[int] = []
    uneven = any(piece.whole_from or piece.column.stands_for is not None for piece in pieces)
    for piece in pieces:
        starts.append(len(values))
        values.extend(piece.column.values[piece.start : piece.end])
        if uneven:
            steps.extend(piece.column.steps[piece.start : piece.end])
    points: list[MetricPoint] = []
    kept = thin(values, max_points, steps if uneven else None)
    for index in kept:
        number = bisect_right(starts, index) - 1
        piece = pieces[number]
        points.append(piece.column.point(piece.start + index - starts[number]))
    return points, [] if uneven or len(kept) == len(values) else means(values, kept)


def means(values: Sequence[float], kept: Sequence[int]) -> list[float]:
    """For each kept index, the mean of the finite values after the one before, up to itself; NaN without any.

    Kept points are extremes, so a curve that is smoothed from them would follow the outliers.
    """
    found = []
    for before, index in pairwise([-1, *kept]):
        part = values[before + 1 : index + 1]
        if not math.isfinite(total := sum(part)):
            part = list(filter(math.isfinite, part))
            total = sum(part)
        found.append(total / len(part) if part else math.nan)
    return found


def extreme(pieces: Iterable[Piece], *, highest: bool) -> tuple[int, float] | None:
    """Step and value of the first lowest, or highest, finite point of a merged series."""
    choose = max if highest else min
    found = []
    for piece in pieces:
        values = piece.column.values[piece.start : piece.end]
        value = choose(filter(math.isfinite, values), default=None)
        if value is not None:
            found.append((piece.column.steps[piece.start + values.index(value)], value))
    return choose(found, key=itemgetter(1), default=None)
