"""The order of samples that lie in files: a pure function of (digest, seed, epoch, lanes), in which any place can be sought.

The files lie end to end on an **axis**, in an order that the digest alone decides. The axis is cut into equal **lanes**, a
power of two of them. The positions of an epoch go to the lanes in turn, in bit-reversed order, so any run of positions is
spread evenly over the axis. A batch that is sorted by lane and cut into logical shards therefore gives each shard the same
stretch of the axis in every step and every epoch, and a host needs only the files of its shards.

Within a lane, each epoch has an order of its own for the chunks, and permutes the samples of a **window** of a few chunks.
A chunk is needed during one window only. There is no shuffle buffer, and so no state beside the step.

What these functions give is part of every result: a change needs a new name in ``sizing``.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from distroml.datasets import Lanes
from distroml.errors import NotBuilt
from distroml.runtime.data.keyed import Numbers, hashed, key_of, permuted
from distroml.runtime.data.sizing import SEQUENTIAL, SHUFFLED, USUAL_LANES

KEPT_EPOCHS = 2
"""Reading ahead crosses into the next epoch."""
OPENING_GROUPS, OPENING_TURNS = 4, 16
"""A run opens its lanes in so many groups, one after the other, each for so many turns. Its first batch then waits for few
chunks; the price is that its first 1,024 samples come from 16 places at a time instead of 64."""


class Located(NamedTuple):
    """The samples at some positions."""

    ids: Numbers
    chunks: Numbers
    reach: Numbers
    """For how many more positions, at most, the lane draws from the sample's window."""


def file_axis(files: int, digest: str) -> Numbers:
    """The numbers of a dataset's files, in the order in which they lie on the axis."""
    return np.argsort(hashed(np.arange(files), key_of(SHUFFLED, "axis", digest)))


class _Epoch:
    """The pieces of all lanes in the order of one epoch. A lane is as it lies on the axis until it is first read."""

    def __init__(self, begins: Numbers, lanes: int) -> None:
        self.is_ordered = np.zeros(lanes, dtype=bool)
        self.pieces = np.empty_like(begins)
        self.begins = begins.copy()
        self.window_begins, self.window_ends = np.empty_like(begins), np.empty_like(begins)


class LaneOrder:
    """The order of one dataset under one seed.

    A **piece** is the part of a chunk that lies in one lane: mostly all of it.

    Args:
        chunk_rows: samples of each chunk, in the order of their ids.
        chunk_files: the file of each chunk.

    Raises:
        NotBuilt: ``lanes`` names an order that this version does not know.
    """

    def __init__(
        self,
        chunk_rows: Numbers,
        chunk_files: Numbers,
        files: int,
        digest: str,
        seed: int,
        lanes: Lanes,
    ) -> None:
        if lanes.order not in (SHUFFLED, SEQUENTIAL):
            raise NotBuilt(f"This version does not know the order '{lanes.order}'; upgrade it.")
        self.samples, self.lanes = int(chunk_rows.sum()), lanes.count
        self._words, self._window = (lanes.order, digest, seed), lanes.window_chunks
        self._shuffles = lanes.order == SHUFFLED
        self._lane_at = _bit_reversed(lanes.count)
        share, extra = divmod(self.samples, lanes.count)
        self._lane_begins = _begins(share + (self._lane_at < extra))
        axis = file_axis(files, digest) if self._shuffles else np.arange(files)
        self._cut(chunk_rows, _chunks_along(axis, chunk_files))
        opening = OPENING_TURNS * lanes.count
        is_large = USUAL_LANES <= lanes.count <= len(chunk_rows) and opening <= self.samples
        self._opening = opening if is_large else 0
        """The positions of the first epoch at which the lanes are opened."""
        self._epochs: dict[int, _Epoch] = {}

    def _cut(self, chunk_rows: Numbers, along: Numbers) -> None:
        """Lay the chunks ``along`` the axis, and cut them where a lane ends."""
        chunk_begins = _begins(chunk_rows[along])
        borders = np.sort(np.concatenate([chunk_begins, self._lane_begins]), kind="stable")
        borders = borders[np.diff(borders, prepend=-1) > 0]
        self._begins, self._rows = borders[:-1], np.diff(borders)
        places = np.searchsorted(chunk_begins, self._begins, "right") - 1
        self._chunks = along[places]
        self._first_ids = _begins(chunk_rows)[self._chunks] + self._begins - chunk_begins[places]
        self._first_pieces = np.searchsorted(self._begins, self._lane_begins)

    def lanes_at(self, draws: Numbers) -> Numbers:
        """The lane of each draw; those count on through the epochs."""
        return self._lane_at[self._opened(draws) % self.samples % self.lanes]

    def _opened(self, positions: Numbers) -> Numbers:
        """The positions that are read in place of these of the first epoch. Each group is spread evenly over the axis."""
        if positions.min(initial=self._opening) >= self._opening:
            return positions
        width = self.lanes // OPENING_GROUPS
        group, within = np.divmod(positions, width * OPENING_TURNS)
        instead = within // width * self.lanes + group * width + within % width
        return np.where(positions < self._opening, instead, positions)

    def chunks_of_shard(self, shard: int, shards: int) -> Numbers:
        """The chunks of a logical shard's lanes, along the axis.

        It reads no others where the size of a batch is a power of two or a multiple of the lanes. Other batches, such as the
        first ones of a run and the last one of an epoch, may give it a few samples of its neighbours.
        """
        first, end = shard * self.lanes // shards, -(-(shard + 1) * self.lanes // shards)
        chunks = self._chunks[self._first_pieces[first] : self._first_pieces[end]]
        distinct: Numbers = chunks[np.diff(chunks, prepend=-1) != 0]
        return distinct

    def locate(self, epoch: int, positions: Numbers) -> Located:
        """The samples at these positions of an epoch."""
        turns, slots = np.divmod(positions if epoch else self._opened(positions), self.lanes)
        lanes = self._lane_at[slots]
        table = self._ordered(epoch, lanes)
        places = self._lane_begins[lanes] + turns
        at = np.searchsorted(table.begins, places, "right") - 1
        begins, ends = table.window_begins[at], table.window_ends[at]
        last = (turns + ends - 1 - places) * self.lanes + slots
        reach = (last if epoch else np.maximum(last, self._opening - 1)) - positions
        if self._shuffles:
            keys = hashed(begins, key_of(*self._words, epoch, "samples"))
            places = begins + permuted(places - begins, ends - begins, keys)
            at = np.searchsorted(table.begins, places, "right") - 1
        pieces = table.pieces[at]
        ids = self._first_ids[pieces] + places - table.begins[at]
        return Located(ids, self._chunks[pieces], reach)

    def _ordered(self, epoch: int, lanes: Numbers) -> _Epoch:
        if (table := self._epochs.get(epoch)) is None:
            if len(self._epochs) >= KEPT_EPOCHS:
                del self._epochs[next(iter(self._epochs))]
            table = self._epochs[epoch] = _Epoch(self._begins, self.lanes)
        if len(new := lanes[~table.is_ordered[lanes]]):
            self._order_lanes(table, epoch, np.flatnonzero(np.bincount(new)))
        return table

    def _order_lanes(self, table: _Epoch, epoch: int, lanes: Numbers) -> None:
        """Put the pieces of these lanes into the epoch's order, and group them into windows."""
        counts = np.diff(self._first_pieces)[lanes]
        lane_of = np.repeat(lanes, counts)
        firsts = np.repeat(_begins(counts)[:-1], counts)
        turns = np.arange(len(lane_of)) - firsts
        slots = pieces = self._first_pieces[lane_of] + turns
        if self._shuffles:
            keys = hashed(slots, key_of(*self._words, epoch, "chunks"))
            pieces = slots[np.lexsort((keys, lane_of))]
        rows = self._rows[pieces]
        before = _begins(rows)
        begins = self._lane_begins[lane_of] + before[:-1] - before[firsts]
        opening = np.flatnonzero(self._opens_window(epoch, lane_of, turns))
        sizes = np.diff(opening, append=len(slots))
        table.pieces[slots], table.begins[slots] = pieces, begins
        table.window_begins[slots] = np.repeat(begins[opening], sizes)
        table.window_ends[slots] = np.repeat((begins + rows)[opening + sizes - 1], sizes)
        table.is_ordered[lanes] = True

    def _opens_window(self, epoch: int, lanes: Numbers, turns: Numbers) -> Numbers:
        """Whether the piece that has its lane's ``turns[i]``-th turn begins a window."""
        # Lanes change their windows at different times, so that fetches are spread over the epoch.
        shifts = hashed(lanes, key_of(*self._words, epoch, "windows")) % np.uint64(self._window)
        is_long = np.diff(self._first_pieces)[lanes] > self._window
        opens = (turns == 0) | (is_long & ((turns + shifts.astype(np.int64)) % self._window == 0))
        if epoch == 0:  # windows grow from one chunk, so that a run starts after few fetches
            opens |= (turns < self._window) & (turns & (turns - 1) == 0)
        return np.asarray(opens)


def _begins(sizes: Numbers) -> Numbers:
    """Where each of these runs begins if they follow each other, and where the last one ends."""
    return np.concatenate([[0], np.cumsum(sizes, dtype=np.int64)])


def _bit_reversed(count: int) -> Numbers:
    """``range(count)``, a power of two, with the bits of each number reversed."""
    numbers = np.zeros(1, dtype=np.int64)
    while len(numbers) < count:
        numbers = np.concatenate([2 * numbers, 2 * numbers + 1])
    return numbers


def _chunks_along(axis: Numbers, chunk_files: Numbers) -> Numbers:
    """The chunks of the files on ``axis``, one file after the other."""
    counts = np.bincount(chunk_files, minlength=len(axis))
    offsets = _begins(counts)[axis] - _begins(counts[axis])[:-1]
    return np.repeat(offsets, counts[axis]) + np.arange(len(chunk_files))
