"""From steps to samples, for one dataset or a mix of several: a pure function of the step.

Positions count on through the epochs of the mix. How many of the first n go to each dataset is integer arithmetic, so the
shares hold in every batch, and any step can be sought. Each dataset runs through epochs of its own, in its own ``lanes``.
A batch is sorted along the axes, so that a logical shard keeps to the same stretch of each dataset.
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
"""Samples in the batch that a rank without samples computes on. BatchNorm needs more than one."""


class Draws(NamedTuple):
    """Samples of some steps: step after step, and within one shard after shard."""

    members: Numbers
    """Which dataset of the mix each is from."""
    epochs: Numbers
    """That dataset's own."""
    ids: Numbers
    chunks: Numbers
    reach_steps: Numbers
    """For how many further steps, at most, the sample's window is drawn from."""
    sizes: list[list[int]]
    """Samples by step and shard. An empty shard has a stand-in here, and its size is negative."""


def shares_of(weights: Sequence[float]) -> list[Fraction]:
    """The share of each weight in their sum. They count as the decimals that were written, so 0.7 to 0.3 is 7 to 3."""
    exact = [Fraction(str(weight)) for weight in weights]
    return [one / sum(exact) for one in exact]


def drawn_before(position: int, shares: Sequence[Fraction]) -> list[int]:
    """How many of the first ``position`` samples each dataset gives. Each in turn takes its part of what is left."""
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
    """The samples of each step and logical shard. ``schedule`` counts the samples of all datasets together."""

    def __init__(
        self, orders: Sequence[LaneOrder], weights: Sequence[float], schedule: Schedule
    ) -> None:
        self._orders, self._shares, self._schedule = orders, shares_of(weights), schedule
        self._parts = _parts_of(self._shares)
        self._finest = max(order.lanes for order in orders)

    def drawn(self, step: int) -> list[int]:
        """How many positions of each dataset lie before a step, over all of its epochs."""
        return drawn_before(self._span(step)[0], self._shares)

    def draws(self, steps: range, shards: Sequence[int], count: int) -> Draws:
        """What ``shards``, of ``count`` logical shards, read in these steps."""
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
        """The dataset of some samples, and the number of their draw from that.

        Args:
            chosen: their places in these batches, which follow each other and are each sorted along the axes.
        """
        borders = [[_drawn_before(one, self._parts) for one in self._span(step)] for step in steps]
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
        """Four rows: epoch, id, chunk and reach of each draw."""
        found = np.empty((4, len(members)), dtype=np.int64)
        for member, (order, share) in enumerate(zip(self._orders, self._shares, strict=True)):
            own = np.flatnonzero(members == member)
            epochs, positions = np.divmod(numbers[own], order.samples)
            per_step = float(share) * self._schedule.batch_size
            for epoch in sorted(set(epochs.tolist())):
                within = epochs == epoch
                ids, chunks, reach = order.locate(epoch, positions[within])
                found[:, own[within]] = epochs[within], ids, chunks, np.ceil(reach / per_step)
        return found
