"""The sample order of file-based datasets: a seekable, pure function of (digest, seed, epoch, lanes).

The files are concatenated along an **axis**, in an order that depends only on the digest. The axis is divided into
equal **lanes**, whose count is a power of two. An epoch's positions cycle through the lanes in bit-reversed order, so
any run of positions is spread evenly over the axis. Sorting a batch by lane and splitting it into logical shards
therefore gives each shard the same range of the axis in every step and epoch, and a host needs only the files of its
own shards.

Within a lane, each epoch shuffles the chunks and then permutes the samples within each **window** of a few chunks. A
chunk is needed during only one window. There is no shuffle buffer, so the step is the only state.

Every training result depends on this order: any change needs a new order name in ``sizing``.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from distroml.common.lru import trim
from distroml.errors import NotBuilt
from distroml.model.datasets.dataset import Lanes
from distroml.runtime.datasets.order import paging
from distroml.runtime.datasets.order.keyed import Numbers, hashed, key_of, permuted
from distroml.runtime.datasets.order.sizing import SEQUENTIAL, SHUFFLED, USUAL_LANES
from distroml.runtime.datasets.order.sums import PrefixSums, begins_of, runs

KEPT_EPOCHS = 2
"""The number of epochs whose order is cached, since read-ahead crosses into the next epoch."""
KEPT_PIECES = 2**18
"""The number of pieces (a chunk's part in one lane) whose order is cached per epoch, over all lanes.

A lane that exceeds its share is recomputed as its reader advances.
"""
ORDERED_PIECES = 2**16
"""The approximate number of pieces whose order is computed in one vectorized pass."""
OPENING_GROUPS, OPENING_TURNS = 4, 16
"""The number of groups in which a run starts reading its lanes, and the samples drawn per lane in each group.

The first batch then waits for fewer chunks. In exchange, the first 1,024 samples come from 16 lanes at a time instead
of 64.
"""


class Located(NamedTuple):
    """The ids and chunks of the samples at some positions of an epoch."""

    ids: Numbers
    chunks: Numbers
    reach: Numbers
    """An upper bound on the number of later positions during which each sample's shuffle window stays in use."""


def file_axis(files: int, digest: str) -> Numbers:
    """Return a dataset's file numbers in the shuffled order in which they are concatenated and split into lanes."""
    return np.argsort(hashed(np.arange(files), key_of(SHUFFLED, "axis", digest)))


class _Axis:
    """Maps positions in the concatenated files (the axis) to chunks and samples.

    A chunk's **place** is its ordinal on the axis.
    """

    def __init__(self, ids: PrefixSums, chunk_files: Numbers, files: Numbers) -> None:
        counts = np.zeros(len(files), np.int64)
        for block in paging.blocks(chunk_files):
            counts[block[0] : block[-1] + 1] += np.bincount(block - block[0])
        firsts = begins_of(counts)
        self._ids, self._first_chunks = ids, firsts[files]
        self._first_places = begins_of(counts[files])
        self._begins = begins_of(np.diff(ids.before(firsts))[files])

    def chunks_at(self, places: Numbers) -> Numbers:
        files = np.searchsorted(self._first_places, places, "right") - 1
        return self._first_chunks[files] + places - self._first_places[files]

    def samples_at(self, points: Numbers) -> tuple[Numbers, Numbers]:
        """Return the sample id at each point of the axis, and the place of that sample's chunk."""
        files = np.searchsorted(self._begins, points, "right") - 1
        chunks = self._first_chunks[files]
        ids = self._ids.before(chunks) + points - self._begins[files]
        return ids, self._first_places[files] + self._ids.find(ids) - chunks


class _Pieces(NamedTuple):
    """A table of pieces (a chunk's part in one lane) in an epoch's order, with their bounds on the axis."""

    begins: Numbers
    chunks: Numbers
    first_ids: Numbers
    window_begins: Numbers
    window_ends: Numbers
    """The end of each piece's window, or 0 if the table does not hold the whole window."""

    def at(self, points: Numbers) -> Numbers:
        return np.searchsorted(self.begins, points, "right") - 1


class LaneOrder:
    """The sample order of one dataset for one seed.

    A **piece** is the part of a chunk that falls into one lane, usually the whole chunk.

    Args:
        chunk_rows: the sample count of each chunk in id order, or the prefix sums of these counts.
        chunk_files: the file number of each chunk, ascending.

    Raises:
        NotBuilt: ``lanes`` names an order that this version does not know.
    """

    def __init__(
        self,
        chunk_rows: Numbers | PrefixSums,
        chunk_files: Numbers,
        files: int,
        digest: str,
        seed: int,
        lanes: Lanes,
    ) -> None:
        if lanes.order not in (SHUFFLED, SEQUENTIAL):
            raise NotBuilt(f"This version does not know the order '{lanes.order}'; upgrade it.")
        self._ids = chunk_rows if isinstance(chunk_rows, PrefixSums) else PrefixSums(chunk_rows)
        self.samples, self.lanes = self._ids.total, lanes.count
        self._words, self._window = (lanes.order, digest, seed), lanes.window_chunks
        self._shuffles = lanes.order == SHUFFLED
        self._lane_at = _bit_reversed(lanes.count)
        share, extra = divmod(self.samples, lanes.count)
        self._lane_begins = begins_of(share + (self._lane_at < extra))
        axis = file_axis(files, digest) if self._shuffles else np.arange(files)
        self._axis = _Axis(self._ids, chunk_files, axis)
        self._cut()
        opening = OPENING_TURNS * lanes.count
        is_large = USUAL_LANES <= lanes.count <= len(chunk_rows) and opening <= self.samples
        self._opening = opening if is_large else 0
        """The number of initial positions in the first epoch during which lanes are started in groups."""
        self._epochs: dict[int, _Pieces] = {}

    def _cut(self) -> None:
        """Find the first and the last sample of each lane, and count the pieces between them."""
        begins, ends = self._lane_begins[:-1], self._lane_begins[1:]
        self._first_ids, self._first_places = self._axis.samples_at(
            np.minimum(begins, self.samples - 1)
        )
        self._last_ids, last_places = self._axis.samples_at(ends - 1)
        self._counts = np.where(begins < ends, last_places - self._first_places + 1, 0)
        self._first_pieces = begins_of(self._counts)
        self._kept = np.minimum(self._counts, max(self._window, KEPT_PIECES // self.lanes))

    def lanes_at(self, draws: Numbers) -> Numbers:
        """Return the lane (contiguous slice of the dataset) of each draw, which is a position counted across epochs."""
        return self._lane_at[self._opened(draws) % self.samples % self.lanes]

    def _opened(self, positions: Numbers) -> Numbers:
        """Remap the first epoch's initial positions so that lanes start in groups, each spread evenly over the axis."""
        if positions.min(initial=self._opening) >= self._opening:
            return positions
        width = self.lanes // OPENING_GROUPS
        group, within = np.divmod(positions, width * OPENING_TURNS)
        remapped = within // width * self.lanes + group * width + within % width
        return np.where(positions < self._opening, remapped, positions)

    def chunks_of_shard(self, shard: int, shards: int) -> Numbers:
        """Return the chunks in a logical shard's lanes, in axis order.

        The shard reads no other chunks if the batch size is a power of two or a multiple of the lane count. Other
        batches, such as the first ones of a run and the last one of an epoch, may give it a few samples from
        neighboring lanes.
        """
        first, end = shard * self.lanes // shards, -(-(shard + 1) * self.lanes // shards)
        lanes = first + np.flatnonzero(self._counts[first:end])
        if not len(lanes):
            return lanes
        ends = self._first_places[lanes] + self._counts[lanes]
        return self._axis.chunks_at(np.arange(self._first_places[lanes[0]], ends[-1]))

    def locate(self, epoch: int, positions: Numbers) -> Located:
        """Return the samples at the given positions of an epoch."""
        turns, slots = np.divmod(positions if epoch else self._opened(positions), self.lanes)
        lanes = self._lane_at[slots]
        points = self._lane_begins[lanes] + turns
        if self._shuffles:
            ids, chunks, ends = self._shuffled(epoch, lanes, points)
        else:
            ids, chunks = points, self._ids.find(points)
            ends = np.minimum(self._ids.before(chunks + 1), self._lane_begins[lanes + 1])
        last = (turns + ends - 1 - points) * self.lanes + slots
        reach = (last if epoch else np.maximum(last, self._opening - 1)) - positions
        return Located(ids, chunks, reach)

    def _shuffled(self, epoch: int, lanes: Numbers, points: Numbers) -> Numbers:
        """Return three rows for the points of a shuffled epoch: sample id, chunk, and end of the window."""
        table, key = self._table_of(epoch), key_of(*self._words, epoch, "samples")
        result, pending = np.empty((3, len(points)), np.int64), np.arange(len(points))
        while len(pending):
            wanted = points[pending]
            at = table.at(wanted)
            begins, ends = table.window_begins[at], table.window_ends[at]
            is_here = (begins <= wanted) & (wanted < ends)
            wanted, begins, ends = wanted[is_here], begins[is_here], ends[is_here]
            drawn = begins + permuted(wanted - begins, ends - begins, hashed(begins, key))
            at = table.at(drawn)
            ids = table.first_ids[at] + drawn - table.begins[at]
            result[:, pending[is_here]] = ids, table.chunks[at], ends
            if len(pending := pending[~is_here]):
                self._keep(table, epoch, lanes[pending], points[pending])
        return result

    def _table_of(self, epoch: int) -> _Pieces:
        if (table := self._epochs.get(epoch)) is None:
            trim(self._epochs, KEPT_EPOCHS - 1)
            begins = np.repeat(self._lane_begins[:-1], self._kept)
            table = self._epochs[epoch] = _Pieces(begins, *np.zeros((4, len(begins)), np.int64))
        return table

    def _keep(self, table: _Pieces, epoch: int, lanes: Numbers, points: Numbers) -> None:
        """Fill the cached ``table`` for each of ``lanes``, starting at the window of the lane's lowest point."""
        ascending = np.argsort(points)
        lanes, firsts = np.unique(lanes[ascending], return_index=True)
        points = points[ascending[firsts]]
        groups = begins_of(self._counts[lanes])[:-1] // ORDERED_PIECES
        for group in np.split(np.arange(len(lanes)), np.flatnonzero(np.diff(groups)) + 1):
            group_lanes, capacity = lanes[group], self._kept[lanes[group]]
            pieces = self._ordered(epoch, group_lanes)
            ends = begins_of(self._counts[group_lanes])[1:]
            firsts = pieces.at(pieces.window_begins[pieces.at(points[group])])
            firsts = np.minimum(firsts, ends - capacity)
            taken, slots = (
                runs(firsts, capacity),
                runs(begins_of(self._kept)[group_lanes], capacity),
            )
            is_whole = (pieces.at(pieces.window_begins[taken]) >= np.repeat(firsts, capacity)) & (
                pieces.at(pieces.window_ends[taken] - 1) < np.repeat(firsts + capacity, capacity)
            )
            for column, values in zip(table, pieces, strict=True):
                column[slots] = values[taken]
            table.window_ends[slots[~is_whole]] = 0

    def _ordered(self, epoch: int, lanes: Numbers) -> _Pieces:
        """Shuffle the chunks of ``lanes`` for an epoch, and group them into the windows within which samples are mixed."""
        counts = self._counts[lanes]
        lane_of, borders = np.repeat(lanes, counts), begins_of(counts)
        chunks = self._axis.chunks_at(runs(self._first_places[lanes], counts))
        first_ids, end_ids = self._ids.before(chunks), self._ids.before(chunks + 1)
        first_ids[borders[:-1]] = self._first_ids[lanes]
        end_ids[borders[1:] - 1] = self._last_ids[lanes] + 1
        key = key_of(*self._words, epoch, "chunks")
        order = np.argsort(hashed(runs(self._first_pieces[lanes], counts), key))
        order = order[np.argsort(lane_of[order], kind="stable")]
        chunks, first_ids, rows = chunks[order], first_ids[order], (end_ids - first_ids)[order]
        before = begins_of(rows)
        begins = before[:-1] + np.repeat(self._lane_begins[lanes] - before[borders[:-1]], counts)
        turns = runs(np.zeros_like(counts), counts)
        opening = np.flatnonzero(self._opens_window(epoch, lane_of, turns))
        sizes = np.diff(opening, append=len(turns))
        window_ends = np.repeat((begins + rows)[opening + sizes - 1], sizes)
        return _Pieces(begins, chunks, first_ids, np.repeat(begins[opening], sizes), window_ends)

    def _opens_window(self, epoch: int, lanes: Numbers, turns: Numbers) -> Numbers:
        """Return, for each i, whether piece number ``turns[i]`` of lane ``lanes[i]`` starts a window."""
        # Lanes change their windows at different times, so that fetches are spread over the epoch.
        shifts = hashed(lanes, key_of(*self._words, epoch, "windows")) % np.uint64(self._window)
        is_long = self._counts[lanes] > self._window
        opens = (turns == 0) | (is_long & ((turns + shifts.astype(np.int64)) % self._window == 0))
        if epoch == 0:  # windows grow from one chunk, so that a run starts after few fetches
            opens |= (turns < self._window) & (turns & (turns - 1) == 0)
        return np.asarray(opens)


def _bit_reversed(count: int) -> Numbers:
    """Return the bit-reversal permutation of ``range(count)``, where ``count`` is a power of two."""
    numbers = np.zeros(1, dtype=np.int64)
    while len(numbers) < count:
        numbers = np.concatenate([2 * numbers, 2 * numbers + 1])
    return numbers
