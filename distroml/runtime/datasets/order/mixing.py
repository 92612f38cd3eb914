"""Maps steps to samples, for one dataset or a weighted mix, as a pure function of the step.

Positions are counted across the epochs of the mix. Integer arithmetic determines how many of the first n positions each
dataset gets, so the proportions hold in every batch and any step can be computed directly. Each dataset has its own
epochs and ``lanes``. A batch is sorted by lane, so a logical shard always reads the same range of each dataset.
"""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction
from typing import NamedTuple

import numpy as np

from distroml.runtime.datasets.order.keyed import Numbers
from distroml.runtime.datasets.order.lanes import LaneOrder
from distroml.runtime.datasets.order.permutation import Schedule
from distroml.runtime.datasets.order.sums import runs

STAND_IN_SAMPLES = 2
"""The size of the placeholder batch for a rank without samples. BatchNorm needs more than one."""


class Draws(NamedTuple):
    """The samples of several steps as parallel arrays, ordered by step and then by logical shard."""

    members: Numbers
    """The index of each sample's dataset in the mix."""
    epochs: Numbers
    """Each sample's epoch within its own dataset."""
    ids: Numbers
    chunks: Numbers
    reach_steps: Numbers
    """An upper bound on the number of later steps during which each sample's shuffle window stays in use."""
    sizes: list[list[int]]
    """The sample counts by step and shard. An empty shard gets placeholder samples, marked by a negative count."""


def shares_of(weights: Sequence[float]) -> list[Fraction]:
    """Normalize weights to exact fractions. They are read as decimals, so 0.7 to 0.3 is exactly 7 to 3."""
    exact = [Fraction(str(weight)) for weight in weights]
    return [weight / sum(exact) for weight in exact]


def drawn_before(position: int, shares: Sequence[Fraction]) -> list[int]:
    """Return how many of the first ``position`` samples come from each dataset.

    Each dataset in turn takes its proportion of the positions that remain.
    """
    return _drawn_before(position, _parts_of(shares))


def _parts_of(shares: Sequence[Fraction]) -> list[tuple[int, int]]:
    return [(share / (1 - sum(shares[:at]))).as_integer_ratio() for at, share in enumerate(shares)]


def _drawn_before(position: int, parts: Sequence[tuple[int, int]]) -> list[int]:
    counts = []
    for numerator, denominator in parts:
        counts.append(position * numerator // denominator)
        position -= counts[-1]
    return counts


class MixedOrder:
    """Assigns the samples of a mix to steps and logical shards. ``schedule`` covers all datasets together."""

    def __init__(
        self, orders: Sequence[LaneOrder], weights: Sequence[float], schedule: Schedule
    ) -> None:
        self._orders, self._shares, self._schedule = orders, shares_of(weights), schedule
        self._parts = _parts_of(self._shares)
        self._finest = max(order.lanes for order in orders)

    def drawn(self, step: int) -> list[int]:
        """Return the number of positions consumed from each dataset before ``step``, across all epochs."""
        return drawn_before(self._span(step)[0], self._shares)

    def draws(self, steps: range, shards: Sequence[int], count: int) -> Draws:
        """Return the samples that ``shards``, out of ``count`` logical shards, read in ``steps``."""
        firsts, sizes, before = [], [], 0
        for step in steps:
            cursor = self._schedule.cursor(step)
            first, last = self._schedule.span(cursor)
            spans = [self._schedule.rank_span(cursor, shard, count) for shard in shards]
            stand_in = min(STAND_IN_SAMPLES, last - first)
            firsts += [before + begin - first if end > begin else before for begin, end in spans]
            sizes.append([end - begin or -stand_in for begin, end in spans])
            before += last - first
        chosen = runs(np.array(firsts, np.int64), np.abs(np.array(sizes, np.int64)).ravel())
        members, numbers = self._batches(steps, chosen)
        epochs, ids, chunks, reach_steps = self._located(members, numbers)
        return Draws(members, epochs, ids, chunks, reach_steps, sizes)

    def _span(self, step: int) -> tuple[int, int]:
        cursor = self._schedule.cursor(step)
        begin, end = self._schedule.span(cursor)
        before = cursor.epoch * self._schedule.samples
        return before + begin, before + end

    def _batches(self, steps: range, chosen: Numbers) -> tuple[Numbers, Numbers]:
        """Return the dataset and the draw number within that dataset for selected samples.

        Args:
            chosen: indices into the concatenated batches of ``steps``, each batch sorted by lane.
        """
        borders = [
            [_drawn_before(position, self._parts) for position in self._span(step)]
            for step in steps
        ]
        begins, ends = np.array(borders, np.int64).transpose(1, 2, 0)
        numbers, ranks = [], []
        for order, firsts, counts in zip(self._orders, begins, ends - begins, strict=True):
            numbers.append(runs(firsts, counts))
            middles = (2 * order.lanes_at(numbers[-1]) + 1) * (self._finest // order.lanes)
            ranks.append(np.repeat(np.arange(len(steps)) * 2 * self._finest, counts) + middles)
        members = np.repeat(np.arange(len(numbers)), [len(drawn) for drawn in numbers])
        # Numbers of 16 bits are sorted by radix, several times as fast.
        narrow = np.min_scalar_type(len(steps) * 2 * self._finest)
        along = np.argsort(np.concatenate(ranks).astype(narrow), kind="stable")[chosen]
        return members[along], np.concatenate(numbers)[along]

    def _located(self, members: Numbers, numbers: Numbers) -> Numbers:
        """Return four rows for draws ``numbers`` from datasets ``members``: epoch, id, chunk and ``Draws.reach_steps``."""
        result = np.empty((4, len(members)), dtype=np.int64)
        for member, (order, share) in enumerate(zip(self._orders, self._shares, strict=True)):
            own = np.flatnonzero(members == member)
            epochs, positions = np.divmod(numbers[own], order.samples)
            per_step = float(share) * self._schedule.batch_size
            for epoch in sorted(set(epochs.tolist())):
                within = epochs == epoch
                ids, chunks, reach = order.locate(epoch, positions[within])
                result[:, own[within]] = epochs[within], ids, chunks, np.ceil(reach / per_step)
        return result
