"""Metric series in compact arrays, merged across generations and downsampled for charts."""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, groupby, pairwise
from operator import itemgetter, lt, sub
from typing import TypeVar

from msgspec import Struct

MAX_LATE_POINTS = 8192
"""The number of out-of-order points buffered before insertion. Each insertion copies the whole column."""
COMPARED_STEPS = 1024
"""The number of steps compared in one slice when two columns are merged."""
LAST_BASELINE_STEP = 1
"""The highest step that may be a baseline: a value that a script logs at each start, before it loads its checkpoint.

Scripts count steps from 0 or from 1.
"""

_Number = TypeVar("_Number", int, float)


class MetricPoint(Struct, frozen=True):
    """One value of a metric. Steps are 1-based: the value after ``step`` completed steps."""

    step: int
    value: float
    at: float
    """Unix seconds."""
    generation: int


@dataclass(slots=True)
class TrainedRange:
    """The range of steps that a generation trained through, inferred from one metric's logging order.

    The range runs from the first logged step to the highest. A point that comes late does not widen the range, nor does a
    baseline after which the script jumps ahead.
    """

    first: int = -1
    last: int = -1
    rising_lead: int = 0
    """The number of points logged in increasing step order, minus the number logged out of order."""

    def add(self, step: int) -> None:
        """Record the step of the next logged point."""
        if step <= self.last:
            self.rising_lead -= step < self.last
            return
        if self.last < 0:
            self.first = step
        elif self._may_be_baseline and self.last - self.first >= 2 * (step - self.last):
            self.first = self.last
        self.last = step
        self.rising_lead += 1

    def extend(self, steps: Sequence[int]) -> None:
        """Record increasing steps above ``last`` in bulk."""
        for count, step in enumerate(steps):
            if self.steps:
                self.last = steps[-1]
                self.rising_lead += len(steps) - count
                return
            self.add(step)

    @property
    def steps(self) -> tuple[int, int] | None:
        """The first and last step trained, or None if the logging order does not reveal them, as with shuffled steps."""
        if self.rising_lead <= 1 or self._may_be_baseline:
            return None
        return self.first, self.last

    @property
    def _may_be_baseline(self) -> bool:
        return self.first <= LAST_BASELINE_STEP and self.rising_lead == 2


@dataclass(slots=True)
class Column:
    """One metric of one stream, sorted by step, with the value that was logged last for each."""

    generation: int
    steps: array[int] = field(default_factory=lambda: array("q"))
    values: array[float] = field(default_factory=lambda: array("d"))
    ats: array[float] = field(default_factory=lambda: array("d"))
    whole_from: int = 0
    """The first step from which no records were evicted; 0 if none ever were."""
    stands_for: array[int] | None = None
    """The number of original points that each point represents, or None unless the column was downsampled."""
    passage: TrainedRange = field(default_factory=TrainedRange)
    _late: dict[int, tuple[float, float]] = field(default_factory=dict)
    """The (value, time) of out-of-order points by step, buffered until ``settle``."""

    def add(self, step: int, value: float, at: float) -> int:
        """Add a value, and return the number of points by which the column grew.

        A new point at an earlier step becomes visible only after ``settle``.
        """
        self.passage.add(step)
        if self.steps and step <= self.steps[-1]:
            index = bisect_left(self.steps, step)
            if self.steps[index] == step:
                self.values[index], self.ats[index] = value, at
                return 0
            self._late[step] = value, at
            return self.settle() if len(self._late) >= MAX_LATE_POINTS else 0
        self.steps.append(step)
        self.values.append(value)
        self.ats.append(at)
        if self.stands_for is not None:
            self.stands_for.append(1)
        return 1

    def extend(self, steps: list[int], values: Sequence[float], ats: list[float]) -> int:
        """Add many values, and return the number of points by which the column grew."""
        is_next = len(steps) > 1 and not (self.steps and steps[0] <= self.steps[-1])
        if not (is_next and all(map(lt, steps, steps[1:]))):
            return sum(map(self.add, steps, values, ats))
        self.passage.extend(steps)
        self.steps.fromlist(steps)
        self.values.fromlist(list(values))
        self.ats.fromlist(ats)
        if self.stands_for is not None:
            self.stands_for.fromlist([1] * len(steps))
        return len(steps)

    def settle(self) -> int:
        """Insert the buffered out-of-order points, and return their number."""
        if not self._late:
            return 0
        late, self._late = self._late, {}
        steps = sorted(late)
        positions = [bisect_left(self.steps, step) for step in steps]
        self.steps = _inserted(self.steps, positions, steps)
        self.values = _inserted(self.values, positions, [late[step][0] for step in steps])
        self.ats = _inserted(self.ats, positions, [late[step][1] for step in steps])
        if self.stands_for is not None:
            self.stands_for = _inserted(self.stands_for, positions, [1] * len(steps))
        return len(steps)

    def thin(self, max_points: int) -> int:
        """Downsample the column's full-resolution part to ``max_points``, and return the number of points removed.

        Points before its ``TrainedRange`` are all retained, since each may hide a point of an older generation. A
        column without such a range is left unchanged.
        """
        count, first = (
            len(self.steps),
            bisect_left(self.steps, max(self.whole_from, self.passage.first)),
        )
        if count - first <= max_points or not self.passage.steps:
            return 0
        indexes = [*range(first), *(first + i for i in thin(self.values[first:], max_points))]
        reached = range(1, count + 1) if self.stands_for is None else [*accumulate(self.stands_for)]
        sums = [reached[index] for index in indexes]
        self.stands_for = array("q", map(sub, sums, [0, *sums]))
        self.steps = array("q", map(self.steps.__getitem__, indexes))
        self.values = array("d", map(self.values.__getitem__, indexes))
        self.ats = array("d", map(self.ats.__getitem__, indexes))
        return count - len(indexes)

    def point(self, index: int) -> MetricPoint:
        return MetricPoint(self.steps[index], self.values[index], self.ats[index], self.generation)


def _inserted(old: array[_Number], places: list[int], items: list[_Number]) -> array[_Number]:
    """Return a copy of ``old`` with each item inserted at its index in the ascending ``places``."""
    new = old[: places[0]]
    for item, (start, end) in zip(items, pairwise([*places, len(old)]), strict=True):
        new.append(item)
        new += old[start:end]
    return new


class Piece(Struct, frozen=True):
    """A slice ``[start, end)`` of one column that is contiguous in a merged series."""

    column: Column
    start: int
    end: int

    @property
    def count(self) -> int:
        """The number of points that the piece had before the column was downsampled."""
        if self.column.stands_for is None:
            return self.end - self.start
        return sum(self.column.stands_for[self.start : self.end])

    @property
    def whole_from(self) -> int:
        """The first step from which all recorded points are present; 0 if the whole piece is
        complete."""
        first, last = self.column.steps[self.start], self.column.steps[self.end - 1]
        whole_from = self.column.whole_from
        # If the evicted records left no summary, the column starts at ``whole_from``.
        if first < whole_from or (whole_from and self.start == 0):
            return min(whole_from, last + 1)
        return 0


def merge(columns: Iterable[Column], from_step: int, to_step: int) -> list[Piece]:
    """Merge one metric's columns over an inclusive range of steps, and return the visible slices in step order.

    Each step has the value of the newest generation that logged it, and within a generation that of the first column. A generation
    also hides older ones in its ``TrainedRange``, even if they logged other steps there. Steps that only an older one reached stay until
    a newer one gets there.
    """
    covered: list[tuple[int, int]] = []
    pieces: list[Piece] = []
    newest_first = sorted(columns, key=lambda column: -column.generation)
    for _, of_generation in groupby(newest_first, key=lambda column: column.generation):
        hidden = covered
        for column in of_generation:
            for low, high in _uncovered(hidden, from_step, to_step):
                start, end = bisect_left(column.steps, low), bisect_right(column.steps, high)
                if start < end:
                    pieces = list(_filled(pieces, Piece(column, start, end)))
            if passed := column.passage.steps:
                covered = _union(covered, passed)
                # Other ranks must not fill the gaps that downsampling has left.
                if column.stands_for is not None:
                    hidden = _union(hidden, passed)
                elif passed[0] < column.whole_from:
                    hidden = _union(hidden, (passed[0], column.whole_from - 1))
    return pieces


def _filled(pieces: Iterable[Piece], other: Piece) -> Iterator[Piece]:
    """Yield the column slices in step order, filling in steps that they are missing from ``other``."""
    other_steps, other_index = other.column.steps, other.start
    for piece in pieces:
        steps, start = piece.column.steps, piece.start
        index = start
        while other_index < other.end:
            index = bisect_left(steps, other_steps[other_index], index, piece.end)
            if index == piece.end:
                break
            if steps[index] == other_steps[other_index]:
                # Ranks mostly log the same steps, so try to pass over many at once.
                count = min(piece.end - index, other.end - other_index, COMPARED_STEPS)
                same = (
                    steps[index : index + count] == other_steps[other_index : other_index + count]
                )
                other_index += count if same else 1
                continue
            if start < index:
                yield Piece(piece.column, start, index)
            other_end = bisect_left(other_steps, steps[index], other_index, other.end)
            yield Piece(other.column, other_index, other_end)
            start, other_index = index, other_end
        yield Piece(piece.column, start, piece.end)
    if other_index < other.end:
        yield Piece(other.column, other_index, other.end)


def _uncovered(covered: Sequence[tuple[int, int]], low: int, high: int) -> list[tuple[int, int]]:
    """Return the parts of ``low..high`` outside the sorted, disjoint ``covered``; bounds are inclusive."""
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
    """Downsample a curve: return the sorted indexes of at most ``max_points`` that preserve its shape.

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
    indexes = {0, count - 1}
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
            indexes.add(start + part.index(min(part)))
            indexes.add(start + part.index(max(part)))
        else:
            indexes.update(start + index for index in _extremes_of_broken(part))
    return sorted(indexes)


def _extremes_of_broken(part: Sequence[float]) -> set[int]:
    finite = [index for index, value in enumerate(part) if math.isfinite(value)]
    broken = next((i for i, value in enumerate(part) if not math.isfinite(value)), None)
    chosen = set() if broken is None else {broken}
    if finite:
        chosen.add(max(finite, key=lambda index: (part[index], -index)))
    return chosen


def thinned(pieces: Sequence[Piece], max_points: int) -> tuple[list[MetricPoint], list[float]]:
    """Downsample a merged series to ``max_points``, and return the points and their ``means``.

    The means are empty if no point was omitted, or if the input was already downsampled.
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
    indexes = thin(values, max_points, steps if uneven else None)
    for index in indexes:
        number = bisect_right(starts, index) - 1
        piece = pieces[number]
        points.append(piece.column.point(piece.start + index - starts[number]))
    return points, [] if uneven or len(indexes) == len(values) else means(values, indexes)


def means(values: Sequence[float], kept: Sequence[int]) -> list[float]:
    """Return the mean of the finite values in each interval that ends at a ``kept`` index, or NaN.

    The retained points are extremes, so smoothing them directly would follow the outliers.
    """
    averages = []
    for before, index in pairwise([-1, *kept]):
        part = values[before + 1 : index + 1]
        if not math.isfinite(total := sum(part)):
            part = list(filter(math.isfinite, part))
            total = sum(part)
        averages.append(total / len(part) if part else math.nan)
    return averages


def extreme(pieces: Iterable[Piece], *, highest: bool) -> tuple[int, float] | None:
    """Return the step and value of a merged series' first lowest or highest finite point, or None."""
    choose = max if highest else min
    candidates = []
    for piece in pieces:
        values = piece.column.values[piece.start : piece.end]
        value = choose(filter(math.isfinite, values), default=None)
        if value is not None:
            candidates.append((piece.column.steps[piece.start + values.index(value)], value))
    return choose(candidates, key=itemgetter(1), default=None)
