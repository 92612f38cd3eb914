"""History queries for the API: metric series, latest values and log lines.

``HistoryQueries`` keeps an in-memory index of decoded metrics per job and rank, which each query
extends with newly written records. The first query on a long job reads all of it, yielding to the
event loop between small portions. If the indexes grow too large, the least recently used are
downsampled, which is still enough to plot a whole job; zooming in then reads the job again. Logs
are read from the end.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, groupby, pairwise
from operator import itemgetter

from msgspec import Struct

from distroml.errors import InvalidRequest
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.history.cursors import Position, parse_token
from distroml.runtime.history.following import Entry, Follower
from distroml.runtime.history.records import (
    StreamKey,
    UndecodableRecord,
    decode_log,
    decode_metric,
)
from distroml.runtime.history.series import Column, MetricPoint, extreme, merge, thinned
from distroml.runtime.history.storage.store import HistoryStore

MAX_POINTS = 10_000
MAX_TAIL_LINES = 10_000
MAX_TAIL_BYTES = 4 * 1024 * 1024
PORTION_BYTES = 64 * 1024
"""The number of bytes requested in one read from the store. Decoding them takes about 2 ms."""
INDEX_POINTS = 4_000_000
"""The limit on points (24 bytes each) in all indexes.

Beyond it, the least recently used indexes are downsampled, and then dropped.
"""
THINNED_POINTS = 16_384
"""The number of points to which a cached metric is downsampled. It exceeds the limit of one response."""
RECORDS_PER_TURN = 500
"""The approximate number of records that are indexed before yielding to the event loop."""
COLUMN_POINTS = 30
"""Overhead of a column, in points: an empty one takes about 700 bytes."""
MAX_NAMES = 1024
"""Limit on metrics indexed per rank and reported per job; the first ones found are kept. User code
may invent new names in every step."""
LAST_STEP = 2**62


class MetricSeries(Struct, frozen=True, kw_only=True):
    """One metric's values over a range of steps, possibly downsampled."""

    points: list[MetricPoint]
    total: int
    """The number of points in the range before downsampling."""
    whole_from_step: int = 0
    """The first step of the range from which all points were kept; before it at most the extremes
    remain. 0 means that the whole range is complete."""
    means: list[float] = []
    """The mean of the values that each point represents; empty if unavailable (``series.thinned``)."""


class LogLine(Struct, frozen=True):
    """One line of a worker's output, with its run, generation and rank."""

    at: float
    line: str
    generation: int
    rank: int
    seq: int
    run_id: str


class LogPage(Struct, frozen=True):
    """Lines in order of time, and the cursor from which to continue."""

    lines: list[LogLine]
    cursor: str


@dataclass(slots=True)
class _RankIndex:
    """The in-memory index of one rank's metrics, covering the records read so far."""

    reached: dict[StreamKey, int] = field(default_factory=dict)
    columns: dict[str, dict[StreamKey, Column]] = field(default_factory=dict)
    whole_from: dict[StreamKey, int] = field(default_factory=dict)
    """The first step from which each stream with evicted records is complete."""
    unsettled: dict[tuple[str, StreamKey], Column] = field(default_factory=dict)
    """The columns that have received values since their last ``settle``."""
    complete: bool = True
    """Whether all metric names fit within ``MAX_NAMES``."""
    points: int = 0
    thinned: bool = False
    """Whether some columns have fewer points than the store."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class HistoryQueries:
    """Serves metric and log queries from ``store``; one instance per node.

    Args:
        index_points: the maximum number of metric points cached in memory.
        is_undone: returns whether a stream belongs to a run that a restore discarded. Its metrics are ignored.
    """

    def __init__(
        self,
        store: HistoryStore,
        *,
        index_points: int = INDEX_POINTS,
        is_undone: Callable[[StreamKey], bool] = lambda key: False,
    ) -> None:
        self._store, self._is_undone = store, is_undone
        self._index_points = index_points
        self._indexes: dict[tuple[str, int], _RankIndex] = {}
        """The indexes by job and rank, least recently used first."""

    # --- metrics -----------------------------------------------------------------------------------------------

    async def metric_series(
        self,
        job_id: str,
        name: str,
        from_step: int = 0,
        to_step: int | None = None,
        max_points: int = 1000,
        rank: int | None = None,
    ) -> MetricSeries:
        """Return a metric's series, merged across generations and downsampled to ``max_points``.

        Rank 0 reports the values that all ranks share. If it is lost along with its last records,
        another rank reports them again in the next generation.

        Args:
            to_step: the last step to include; None for no limit.
            rank: the rank to read; None: for each step, the lowest rank that reported it in the
                newest generation that did.

        Raises:
            InvalidRequest: ``max_points`` is not 1 to ``MAX_POINTS``.
        """
        if not 1 <= max_points <= MAX_POINTS:
            raise InvalidRequest(
                f"max_points must be 1 to {MAX_POINTS}, not {max_points}.", field="max_points"
            )
        ranks = self.metric_ranks(job_id) if rank is None else [rank]
        last = LAST_STEP if to_step is None else to_step
        pieces = merge(await self._columns(job_id, ranks, name), from_step, last)
        total = sum(piece.count for piece in pieces)
        if sum(piece.end - piece.start for piece in pieces) < min(total, max_points):
            self._drop_thinned(job_id, ranks)
            pieces = merge(await self._columns(job_id, ranks, name), from_step, last)
            total = sum(piece.count for piece in pieces)
        points, means = thinned(pieces, max_points)
        return MetricSeries(
            points=points,
            means=means,
            total=total,
            whole_from_step=max((piece.whole_from for piece in pieces), default=0),
        )

    async def metric_extreme(
        self, job_id: str, name: str, *, highest: bool
    ) -> tuple[int, float] | None:
        """Return the step and value of a metric's lowest or highest finite point, or None.

        A downsampled series may omit this point if it is next to a NaN.
        """
        columns = await self._columns(job_id, self.metric_ranks(job_id), name)
        return extreme(merge(columns, 0, LAST_STEP), highest=highest)

    async def latest_metrics(self, job_id: str) -> tuple[dict[str, MetricPoint], bool]:
        """Return each metric's newest point, and whether all names fit within ``MAX_NAMES``.

        The point is that of the highest step in the newest generation with the metric, from the lowest rank that has
        it.
        """
        latest: dict[str, MetricPoint] = {}
        complete = True
        for rank in self.metric_ranks(job_id):
            index = await self._indexed(job_id, rank)
            complete &= index.complete
            for name, columns in index.columns.items():
                newest = max(columns.values(), key=lambda column: column.generation)
                if name not in latest and len(latest) >= MAX_NAMES:
                    complete = False
                elif name not in latest or latest[name].generation < newest.generation:
                    latest[name] = newest.point(-1)
        return dict(sorted(latest.items())), complete

    async def _columns(self, job_id: str, ranks: Iterable[int], name: str) -> list[Column]:
        columns: list[Column] = []
        for rank in ranks:
            index = await self._indexed(job_id, rank)
            columns += index.columns.get(name, {}).values()
        return columns

    def _metric_streams(self, job_id: str) -> list[tuple[StreamKey, int]]:
        heads = self._store.heads(job_id)
        return [
            (key, head)
            for key, head in sorted(heads.items())
            if key.kind == "metrics" and not self._is_undone(key)
        ]

    def metric_ranks(self, job_id: str) -> list[int]:
        """Return the ranks that have reported any metric, in ascending order."""
        return sorted({key.rank for key, head in self._metric_streams(job_id) if head})

    async def _indexed(self, job_id: str, rank: int) -> _RankIndex:
        """Update a rank's index with newly stored records, and return it."""
        index = self._indexes.pop((job_id, rank), None) or _RankIndex()
        self._indexes[job_id, rank] = index
        async with index.lock:
            for key, head in self._metric_streams(job_id):
                if key.rank == rank:
                    await self._index_stream(index, key, head)
            while index.unsettled:
                index.points += index.unsettled.popitem()[1].settle()
        await self._evict()
        return index

    async def _index_stream(self, index: _RankIndex, key: StreamKey, head: int) -> None:
        while (reached := index.reached.get(key, 0)) < head:
            if reached < self._store.first_seq(key):
                await self._index_outline(index, key)
                continue
            records = self._store.read(key, reached, PORTION_BYTES)
            if not records and self._store.first_seq(key) <= reached:
                return  # it cannot be read now; the store has logged why
            while len(records) < RECORDS_PER_TURN and (
                more := self._store.read(key, reached + len(records), PORTION_BYTES)
            ):
                records = [*records, *more]
            _add(index, key, list(_decoded(records)))
            index.reached[key] = reached + len(records)
            await asyncio.sleep(0)

    async def _index_outline(self, index: _RankIndex, key: StreamKey) -> None:
        """Index the downsampled summary (the outline) of records that were evicted before they could be indexed."""
        first_seq = self._store.first_seq(key)
        before = self._store.before_first(key)
        whole = self._store.read(key, first_seq, PORTION_BYTES)
        outlined: dict[str, int] = {}  # the highest step of each metric
        for first in range(0, len(before), RECORDS_PER_TURN):
            records = list(_decoded(before[first : first + RECORDS_PER_TURN]))
            _add(index, key, records)
            for record in records:
                for name in record.values:
                    outlined[name] = max(outlined.get(name, 0), record.step)
            await asyncio.sleep(0)
        last_step, steps = (
            max(outlined.values(), default=-1),
            [record.step for record in _decoded(whole)],
        )
        index.whole_from[key] = whole_from = next(iter(steps), None) or last_step + 1
        # Decreasing steps show that metrics use different step counters, so each needs its own boundary.
        is_rising = all(step <= later for step, later in pairwise([last_step, *steps]))
        for name, columns in index.columns.items():
            if key in columns:
                is_own = not is_rising and name in outlined
                columns[key].whole_from = outlined[name] + 1 if is_own else whole_from
        index.reached[key] = max(index.reached.get(key, 0), first_seq)

    async def _evict(self) -> None:
        """Downsample, then drop, the least recently used indexes to fit the limit, sparing the most recent one."""
        for index in list(self._indexes.values())[:-1]:
            if self._total() <= self._index_points:
                return
            for columns in list(index.columns.values()):
                for column in list(columns.values()):
                    if gone := column.thin(THINNED_POINTS):
                        index.points -= gone
                        index.thinned = True
                        await asyncio.sleep(0)
        for key in list(self._indexes)[:-1]:
            if self._total() <= self._index_points:
                return
            self._indexes.pop(key, None)

    def _total(self) -> int:
        return sum(index.points for index in self._indexes.values())

    def _drop_thinned(self, job_id: str, ranks: Iterable[int]) -> None:
        """Drop downsampled indexes, so that their missing points are read from the store again."""
        for rank in ranks:
            index = self._indexes.get((job_id, rank))
            if index is not None and index.thinned:
                del self._indexes[job_id, rank]

    def forget(self, job_id: str) -> None:
        """Drop the indexes of a removed job."""
        for key in [key for key in self._indexes if key[0] == job_id]:
            del self._indexes[key]

    # --- logs --------------------------------------------------------------------------------------------------

    async def log_lines(
        self,
        job_id: str,
        rank: int | None = None,
        tail: int = 200,
        generation: int | None = None,
        after: str | None = None,
    ) -> LogPage:
        """Return a job's last ``tail`` log lines, or the first ``tail`` after a cursor, in time order.

        Args:
            rank: the rank to read; None for all.
            generation: the generation to read; None for all.
            after: cursor of an earlier page: the lines that follow it, oldest first.

        Raises:
            InvalidRequest: ``tail`` is not 0 to ``MAX_TAIL_LINES`` or the cursor is not one of this job.
        """
        if not 0 <= tail <= MAX_TAIL_LINES:
            raise InvalidRequest(f"tail must be 0 to {MAX_TAIL_LINES}, not {tail}.", field="tail")

        def chosen(key: StreamKey) -> bool:
            return (
                key.kind == "logs"
                and (rank is None or key.rank == rank)
                and (generation is None or key.generation == generation)
            )

        if after is not None:
            return await self._lines_after(parse_token(after, job_id), tail, chosen)
        heads = self._store.heads(job_id)
        position = Position.at(job_id, heads)
        position.fold(heads)
        lines = await self._last_lines([key for key in heads if chosen(key)], heads, tail)
        return LogPage(lines, position.token())

    async def _last_lines(
        self, keys: list[StreamKey], heads: Mapping[StreamKey, int], tail: int
    ) -> list[LogLine]:
        """Return the last ``tail`` lines, reading backward from the newest generation."""
        lines: list[LogLine] = []
        older = sorted(keys, key=lambda key: (-key.generation, key.run_id, key.rank))
        for _, group in groupby(older, key=lambda key: (key.generation, key.run_id)):
            if len(lines) >= tail:
                break
            timed_lines: list[tuple[float, LogLine]] = []
            for key in group:
                timed_lines += await self._tail_of(key, heads[key], tail - len(lines))
                timed_lines.sort(key=lambda item: (item[0], item[1].rank, item[1].seq))
                del timed_lines[: max(0, len(timed_lines) + len(lines) - tail)]
            lines = [line for _, line in timed_lines] + lines
        return _within(lines, MAX_TAIL_BYTES)

    async def _tail_of(self, key: StreamKey, head: int, count: int) -> list[tuple[float, LogLine]]:
        """Return a stream's last ``count`` lines, each with a non-decreasing timestamp for sorting."""
        seq = max(self._store.first_seq(key), head - count)
        timed_lines: deque[tuple[float, LogLine]] = deque(maxlen=count)
        at = 0.0
        while seq < head and (records := self._store.read(key, seq, PORTION_BYTES)):
            for number, raw in enumerate(records, seq):
                if line := _line_of(Entry(key, number, raw)):
                    at = max(at, line.at)
                    timed_lines.append((at, line))
            seq += len(records)
            await asyncio.sleep(0)
        return list(timed_lines)

    async def _lines_after(
        self, position: Position, count: int, chosen: Callable[[StreamKey], bool]
    ) -> LogPage:
        follower = Follower(self._store, position, kinds=("logs",))
        lines: list[LogLine] = []
        size = 0
        while len(lines) < count and size < MAX_TAIL_BYTES:
            entry = await follower.stored()
            if entry is None:
                break
            if chosen(entry.key) and (line := _line_of(entry)):
                lines.append(line)
                size += len(entry.record)
        return LogPage(lines, follower.cursor())


def _decoded(raws: Iterable[bytes]) -> Iterator[MetricRecord]:
    """Decode metric records, skipping invalid ones."""
    for raw in raws:
        try:
            yield decode_metric(raw)
        except UndecodableRecord:
            continue


def _add(index: _RankIndex, key: StreamKey, records: Sequence[MetricRecord]) -> None:
    for names, rows in _tables(records):
        steps, ats = [record.step for record in rows], [record.at for record in rows]
        by_name = zip(*[record.values.values() for record in rows], strict=True)
        for name, values in zip(names, by_name, strict=True):
            columns = index.columns.get(name)
            if columns is None:
                if len(index.columns) >= MAX_NAMES:
                    index.complete = False
                    continue
                columns = index.columns[name] = {}
            column = columns.get(key)
            if column is None:
                column = Column(key.generation, whole_from=index.whole_from.get(key, 0))
                columns[key] = column
                index.points += COLUMN_POINTS
            index.points += column.extend(steps, values, ats)
            index.unsettled[name, key] = column


def _tables(
    records: Sequence[MetricRecord],
) -> Iterable[tuple[tuple[str, ...], list[MetricRecord]]]:
    """Group records by their metric names, so that columns can be extended in bulk.

    The order of each metric's values is preserved.
    """
    names = [tuple(record.values) for record in records]
    tables: dict[tuple[str, ...], list[MetricRecord]] = {}
    for named, record in zip(names, records, strict=True):
        tables.setdefault(named, []).append(record)
    if sum(map(len, tables)) == len(set(chain.from_iterable(tables))):
        return tables.items()
    in_a_row = groupby(zip(names, records, strict=True), key=itemgetter(0))
    return ((named, [record for _, record in rows]) for named, rows in in_a_row)


def _line_of(entry: Entry) -> LogLine | None:
    try:
        record = decode_log(entry.record)
    except UndecodableRecord:
        return None
    key = entry.key
    return LogLine(record.at, record.line, key.generation, key.rank, entry.seq, key.run_id)


def _within(lines: list[LogLine], max_bytes: int) -> list[LogLine]:
    """Return the longest suffix of ``lines`` with at most ``max_bytes`` characters."""
    for index in range(len(lines) - 1, -1, -1):
        max_bytes -= len(lines[index].line)
        if max_bytes < 0:
            return lines[index + 1 :]
    return lines
