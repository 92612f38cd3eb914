"""Conversion of a job's metric records to tracker rows, with at most one value per metric and step.

Records repeat steps after a rollback, and when several ranks log the same name. They can also arrive late, from a node
that was unreachable. The highest step therefore does not determine what a tracker has, so ``Points`` records every
point that was sent.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Iterable, Iterator, Set
from typing import NamedTuple

from msgspec.structs import replace

from distroml.common.lru import trim
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.history.queries import MAX_NAMES
from distroml.runtime.history.records import StreamKey, UndecodableRecord, decode_metric
from distroml.runtime.history.storage.store import HistoryStore
from distroml.spec.tracking import Progress, RecordRange, joined

BATCH_BYTES = 256 * 1024
MAX_BATCH_RANGES = 64
PORTION_BYTES = 32 * 1024
"""The number of bytes that are decoded before yielding to the event loop."""
BLOCK_STEPS = 1024
MAX_BLOCKS = 50_000
"""The size limit of a ``Points`` set: about 15 MB, or 50 million points. The oldest blocks are evicted."""

Stream = tuple[int, int]
"""The generation and rank that identify a stream of metric records."""


class Row(NamedTuple):
    """The metric values of one step, and the time at which they were reported."""

    step: int
    at: float
    values: dict[str, float]


class Points:
    """A set of (metric, step) pairs, stored as bitmaps."""

    def __init__(self) -> None:
        self._blocks: OrderedDict[tuple[str, int], int] = OrderedDict()

    def add(self, name: str, step: int) -> None:
        block, bit = divmod(step, BLOCK_STEPS)
        self._blocks[name, block] = self._blocks.get((name, block), 0) | 1 << bit
        trim(self._blocks, MAX_BLOCKS)

    def has(self, name: str, step: int) -> bool:
        block, bit = divmod(step, BLOCK_STEPS)
        return bool(self._blocks.get((name, block), 0) >> bit & 1)


class RowReader:
    """Reads a run's metrics in deduplicated batches for one tracker. Its state can be rebuilt from the history."""

    def __init__(self, store: HistoryStore, job_id: str, run_id: str) -> None:
        self._store, self._job_id, self._run_id = store, job_id, run_id
        self._sent = Points()
        self._recalled: dict[Stream, int] = {}
        self._earlier_ends: dict[Stream, int] = {}
        self.newest: dict[str, tuple[int, float]] = {}
        """The highest step of each metric, and its value, among the records sent before the current batch."""
        self.is_behind = False
        """Whether the most recently chosen batch was full."""

    def unsent(self, progress: Progress) -> Iterator[RecordRange]:
        """Yield the ranges of local records that the tracker does not have yet, by generation and rank."""
        sent = _ends(progress.sent)
        for key, (first, end) in sorted(self._store.spans(self._job_id).items()):
            stream = key.generation, key.rank
            if key.kind == "metrics" and (start := max(first, sent.get(stream, 0))) < end:
                yield RecordRange(*stream, start, end)

    def next_batch(self, progress: Progress) -> tuple[RecordRange, ...]:
        """Choose the ranges of records to send next.

        Other ranks lag one call behind rank 0, so that rank 0's value wins when several ranks log the same name.
        """
        unsent = list(self.unsent(progress))
        earlier, self._earlier_ends = self._earlier_ends, _ends(unsent)
        batch: list[RecordRange] = []
        remaining_bytes, self.is_behind = BATCH_BYTES, False
        for part in unsent:
            end = earlier.get((part.generation, part.rank), 0) if part.rank else part.end
            if end <= part.first:
                continue
            records = self._store.read(self._key(part), part.first, remaining_bytes)[
                : end - part.first
            ]
            if records:
                batch.append(replace(part, end=part.first + len(records)))
                remaining_bytes -= sum(map(len, records))
            if (
                part.first + len(records) < end
                or remaining_bytes <= 0
                or len(batch) == MAX_BATCH_RANGES
            ):
                self.is_behind = True
                break
        return tuple(batch)

    def is_missing_records(self, progress: Progress) -> bool:
        """Return whether this node is still waiting for records that a previous leader has already read."""
        return any(
            self._store.span(key := self._key(part))[1] < part.end
            and self._store.wanted(key) is not None
            for part in progress.sent + progress.batch
        )

    def has_gap(self, progress: Progress) -> bool:
        """Return whether any records up to the end of the current batch were lost before they could be sent."""
        sent = _ends(progress.sent)
        for part in progress.batch:
            first, end = self._store.span(self._key(part))
            if max(first, part.first) > sent.get((part.generation, part.rank), 0) or end < part.end:
                return True
        return self._store.evicted(self._job_id)

    async def rows(self, progress: Progress) -> list[Row]:
        """Return the current batch's values that were not sent before, sorted by step.

        Every node with the same records computes the same rows, so a new leader can resend the batch.
        """
        for part in progress.sent:
            await self._recall(part)
        rows: dict[int, Row] = {}
        async for record in self._records(progress.batch):
            _merge(rows, record, self._sent)
        return sorted(rows.values())

    async def rows_from(
        self, step: int, progress: Progress, limit: int, names: Set[str] | None = None
    ) -> list[Row] | None:
        """Return all sent and batched rows from ``step`` on, or None if they have more than ``limit`` values.

        Args:
            names: only these metrics; None: all.
        """
        rows: dict[int, Row] = {}
        nothing, count = Points(), 0
        async for record in self._records(joined(progress.sent, progress.batch)):
            if record.step >= step:
                values = {
                    n: value for n, value in record.values.items() if names is None or n in names
                }
                count += _merge(rows, replace(record, values=values), nothing)
            if count > limit:
                return None
        return sorted(rows.values())

    def late_names(self, row: Row) -> set[str]:
        """Return the names of the row's metrics for which a later step has already been sent."""
        return {
            name for name in row.values if name in self.newest and self.newest[name][0] > row.step
        }

    async def _recall(self, sent: RecordRange) -> None:
        stream = sent.generation, sent.rank
        first = self._recalled.get(stream, 0)
        if first >= sent.end:
            return
        end = min(sent.end, self._store.span(self._key(sent))[1])
        async for record in self._records([replace(sent, first=first, end=end)]):
            for name, value in record.values.items():
                self._sent.add(name, record.step)
                known = self.newest.get(name)
                if known[0] < record.step if known else len(self.newest) < MAX_NAMES:
                    self.newest[name] = record.step, value
        self._recalled[stream] = end

    async def _records(self, ranges: Iterable[RecordRange]) -> AsyncIterator[MetricRecord]:
        for part in ranges:
            key, seq = self._key(part), part.first
            end = min(part.end, self._store.span(key)[1])
            while (seq := max(seq, self._store.first_seq(key))) < end:
                records = self._store.read(key, seq, PORTION_BYTES)[: end - seq]
                if not records:
                    raise OSError("the job's metrics cannot be read from the leader's disk")
                for raw in records:
                    try:
                        yield decode_metric(raw)
                    except UndecodableRecord:
                        continue
                seq += len(records)
                await asyncio.sleep(0)

    def _key(self, part: RecordRange) -> StreamKey:
        return StreamKey(self._job_id, self._run_id, part.generation, part.rank, "metrics")


def _ends(ranges: Iterable[RecordRange]) -> dict[Stream, int]:
    return {(part.generation, part.rank): part.end for part in ranges}


def _merge(rows: dict[int, Row], record: MetricRecord, known: Points) -> int:
    """Add a record's values that are not in ``known`` to ``rows``, and return how many were added.

    The first value for a step wins, since trackers cannot retract a value.
    """
    new = {name: value for name, value in record.values.items() if not known.has(name, record.step)}
    if not new:
        return 0
    row = rows.get(record.step) or Row(record.step, record.at, {})
    values = new | row.values
    rows[record.step] = row._replace(values=values)
    return len(values) - len(row.values)
