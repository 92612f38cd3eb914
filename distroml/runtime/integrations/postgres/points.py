"""Copying of metrics from the history to the archive.

A stream has the same sequence numbers on every node, so all nodes share one cursor per stream in the database.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from datetime import datetime
from typing import Final

from asyncpg import Connection
from msgspec import Struct

from distroml.model import Job
from distroml.runtime.history.records import StreamKey, UndecodableRecord, decode_metric
from distroml.runtime.history.series import TrainedRange
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.integrations.postgres import rows

BATCH_BYTES: Final = 64 * 1024
"""The size limit of the records in one transaction. Decoding this much takes a few milliseconds."""

_BIGINT: Final = range(-(2**63), 2**63)
_CURSORS: Final = "SELECT generation, rank, next_seq FROM metric_cursors WHERE run_key = $1"
_INSERT: Final = """
WITH inserted AS (
    INSERT INTO metric_points (run_key, generation, rank, name, step, epoch, reported_at, value)
    SELECT $1, $2, $3, *
    FROM unnest($4::text[], $5::bigint[], $6::bigint[], $7::timestamptz[], $8::float8[])
    ON CONFLICT (run_key, name, step, generation, rank)
    DO UPDATE SET value = excluded.value, epoch = excluded.epoch, reported_at = excluded.reported_at
    RETURNING name, step)
INSERT INTO metric_ranges AS stored SELECT $1, name, $2, $3, min(step), max(step) FROM inserted GROUP BY name
ON CONFLICT (run_key, name, generation, rank) DO UPDATE SET
    first_step = least(stored.first_step, excluded.first_step),
    last_step = greatest(stored.last_step, excluded.last_step)
"""
_PASSAGES: Final = """
SELECT name, coalesce(passed_from, first_step), last_step, coalesce(rising_lead, last_step - first_step)
FROM metric_ranges WHERE (run_key, generation, rank) = ($1, $2, $3) AND name = ANY($4)
"""
_SET_PASSAGES: Final = """
UPDATE metric_ranges AS stored SET passed_from = new.passed_from, rising_lead = new.rising_lead, replaces = new.replaces
FROM unnest($4::text[], $5::bigint[], $6::bigint[], $7::boolean[]) AS new (name, passed_from, rising_lead, replaces)
WHERE (run_key, generation, rank) = ($1, $2, $3) AND stored.name = new.name
"""
_ADVANCE: Final = """
INSERT INTO metric_cursors AS stored VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (run_key, generation, rank) DO UPDATE SET
    next_seq = excluded.next_seq, dropped_records = stored.dropped_records + excluded.dropped_records
"""
_Point = tuple[str, int, int, datetime | None, float]


class Copied(Struct):
    """The result of copying one batch of metrics."""

    points: int = 0
    dropped_records: int = 0
    complete: bool = True
    """Whether the database now has every record that this node had when the batch started."""
    full: bool = False
    """Whether the batch stopped at ``BATCH_BYTES``."""


def heads_of(history: HistoryStore, job: Job) -> dict[StreamKey, int]:
    """Return the number of records in each metric stream of a run.

    Records that are still being written to disk count only once the job has finished, since a running job always has
    some.
    """
    written = {} if job.imported else history.heads(job.job_id)
    return {
        key: history.next_seq(key) if job.terminal else head
        for key, head in sorted(written.items())
        if key.kind == "metrics" and key.run_id == job.run_id
    }


async def copy_points(
    connection: Connection, run_key: int, history: HistoryStore, job: Job
) -> Copied:
    """Copy the next batch of a run's metrics to the database. The caller must hold the job's lock."""
    copied, remaining_bytes = Copied(), BATCH_BYTES
    heads = heads_of(history, job)
    cursor_rows = await connection.fetch(_CURSORS, run_key) if heads else ()
    cursors = {(generation, rank): seq for generation, rank, seq in cursor_rows}
    for key, head in heads.items():
        stream, cursor = (key.generation, key.rank), cursors.get((key.generation, key.rank), 0)
        if cursor >= head:
            continue
        first, readable = history.span(key)
        start = max(cursor, first)
        records = history.read(key, start, remaining_bytes)
        points, unusable = _points_of(records)
        end, dropped = start + len(records), start - cursor + unusable
        if points:
            copied.points += await _insert(connection, (run_key, *stream), points)
        await connection.execute(_ADVANCE, run_key, *stream, end, dropped)
        copied.dropped_records += dropped
        copied.complete &= end >= head
        remaining_bytes -= sum(map(len, records))
        if remaining_bytes <= 0 or (records and end < readable):
            copied.complete, copied.full = False, True
            break
    return copied


async def _insert(
    connection: Connection, stream: tuple[int, int, int], points: list[_Point]
) -> int:
    """Insert the last value for each metric and step, and return the number of values.

    The range of steps that each metric has covered is updated too.
    """
    range_rows = await connection.fetch(_PASSAGES, *stream, list({name for name, *_ in points}))
    trained_ranges = defaultdict(
        TrainedRange, {name: TrainedRange(*fields) for name, *fields in range_rows}
    )
    for name, step, *_ in points:
        trained_ranges[name].add(step)
    last = {point[:2]: point for point in points}
    await connection.execute(_INSERT, *stream, *zip(*last.values(), strict=True))
    range_updates = [
        (name, trained.first, trained.rising_lead, bool(trained.steps))
        for name, trained in trained_ranges.items()
    ]
    await connection.execute(_SET_PASSAGES, *stream, *zip(*range_updates, strict=True))
    return len(last)


def _points_of(records: Iterable[bytes]) -> tuple[list[_Point], int]:
    """Return the values in the order in which they were logged, and how many records were unusable."""
    points: list[_Point] = []
    unusable = 0
    for raw in records:
        try:
            record = decode_metric(raw)
        except UndecodableRecord:
            record = None
        if record is None or record.step not in _BIGINT or record.epoch not in _BIGINT:
            unusable += 1
            continue
        at = rows.moment(record.at)
        for name, value in record.values.items():
            points.append((rows.text(name), record.step, record.epoch, at, value))
    return points, unusable
