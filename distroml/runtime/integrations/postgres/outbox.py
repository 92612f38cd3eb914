"""A local SQLite queue of the changes that PostgreSQL does not have yet. One thread does all its I/O.

A restart replays the log from the last Raft snapshot, which regenerates the same changes. They therefore need to be
durable only before a snapshot replaces their entries (``sync``).
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import time
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypeVar

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_msgpack
from distroml.model import levels
from distroml.runtime.integrations.postgres.changes import Change, Run

MAX_BYTES: Final = 256 * 1024 * 1024
"""Size of the file beyond which new changes are dropped."""
MAX_BUFFERED: Final = 100_000
"""The maximum number of changes buffered in memory while the disk stalls."""
BATCH_CHANGES: Final = 256
SYNC_TIMEOUT_S: Final = 2.0
WARN_EVERY_S: Final = 60.0

_TABLES: Final = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS runs (
    job_id, submit_index, log_index, since, body, PRIMARY KEY (job_id, submit_index));
CREATE TABLE IF NOT EXISTS changes (
    job_id, submit_index, log_index, body, PRIMARY KEY (job_id, submit_index, log_index));
"""
_PUT_RUN: Final = """
INSERT INTO runs VALUES (?, ?, ?, ?, ?) ON CONFLICT (job_id, submit_index)
DO UPDATE SET log_index = excluded.log_index, body = excluded.body WHERE log_index < excluded.log_index
"""
_UP_TO: Final = "job_id = ? AND submit_index = ? AND log_index <= ?"
_T = TypeVar("_T")
_log = logging.getLogger(__name__)


class Losses:
    """Counts and logs the data that this node dropped instead of archiving."""

    def __init__(self) -> None:
        self.counts = Counter(changes=0, metric_records=0, histories=0, outboxes=0)
        self._quiet_until: dict[str, float] = {}

    def add(self, kind: str, count: int, why: str) -> None:
        self.counts[kind] += count
        if count and time.monotonic() >= self._quiet_until.get(kind, 0.0):
            self._quiet_until[kind] = time.monotonic() + WARN_EVERY_S
            _log.error("archive: dropped %s (%d so far): %s", kind, self.counts[kind], why)


class Batch(Struct, frozen=True):
    """The newest version of a run, and the oldest of its changes."""

    run: Run
    changes: list[Change]


class Outbox:
    """A persistent queue of run changes that wait for the database. Call ``open`` before the log is applied."""

    def __init__(self, path: Path, losses: Losses) -> None:
        self.size_bytes = 0
        self._path, self._losses = path, losses
        self._buffer: deque[tuple[Run, Change | None]] = deque()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="outbox")

    async def open(self) -> dict[str, float]:
        """Open the file, and return the Unix time since which each queued job has been waiting.

        Raises:
            OSError: the file cannot be used.
        """
        try:
            return await self._in_thread(self._open_or_replace)
        except sqlite3.Error as error:
            raise OSError(0, str(error), str(self._path)) from None

    async def close(self) -> None:
        await self.flush()
        await self._in_thread(self._file.close)
        self._thread.shutdown()

    def add(self, run: Run, change: Change | None) -> None:
        """Queue a version of a run and its change without blocking. They are dropped if the buffer is full."""
        if len(self._buffer) >= MAX_BUFFERED:
            self._losses.add("changes", 1, f"{self._path} is written too slowly")
            return
        self._buffer.append((run, change))
        if len(self._buffer) % BATCH_CHANGES == 0:
            self._thread.submit(self._flush)

    async def flush(self) -> None:
        await self._in_thread(self._flush)

    def sync(self) -> None:
        """Block until all queued changes are on disk, giving up after a timeout so that the Raft log is not stalled."""
        try:
            self._thread.submit(self._sync).result(SYNC_TIMEOUT_S)
        except (TimeoutError, sqlite3.Error) as error:
            _log.warning("archive: %s is not on disk before a snapshot: %r", self._path, error)

    async def peek(self, job_id: str) -> Batch | None:
        """Return a job's next batch without removing it. If an import reused the id, the earlier run comes first."""
        return await self._in_thread(lambda: self._peek(job_id))

    async def remove(self, batch: Batch, *, with_run: bool) -> None:
        """Remove a batch that the database has committed. Changes that were added since remain queued.

        With ``with_run``, the run's own record is removed too, unless more of its changes may be queued.
        """
        await self._in_thread(lambda: self._remove(batch, with_run))

    async def _in_thread(self, work: Callable[[], _T]) -> _T:
        return await asyncio.wrap_future(self._thread.submit(work))

    def _open_or_replace(self) -> dict[str, float]:
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            return self._open()
        except sqlite3.OperationalError:  # disk full or no access: the file may be intact
            raise
        except sqlite3.DatabaseError as error:
            self._file.close()
            damaged_path = self._path.replace(self._path.with_suffix(".damaged"))
            self._losses.add("outboxes", 1, f"{error}; it is kept as {damaged_path}")
            return self._open()

    def _open(self) -> dict[str, float]:
        self._file = sqlite3.connect(self._path)
        self._file.executescript(_TABLES)
        if self._file.execute("PRAGMA quick_check(1)").fetchall() != [("ok",)]:
            raise sqlite3.DatabaseError("the file is damaged")
        self._measure()
        return dict(self._file.execute("SELECT job_id, min(since) FROM runs GROUP BY 1 ORDER BY 2"))

    def _measure(self) -> None:
        (self.size_bytes,) = self._file.execute(
            "SELECT (page_count - freelist_count) * page_size "
            "FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
        ).fetchone()

    def _sync(self) -> None:
        self._flush()
        self._file.execute("PRAGMA wal_checkpoint(FULL)").fetchall()

    def _flush(self) -> None:
        while count := min(len(self._buffer), BATCH_CHANGES):
            entries = [self._buffer.popleft() for _ in range(count)]
            if self.size_bytes >= MAX_BYTES:
                self._losses.add(
                    "changes", count, f"{self._path} is full; make the database available again"
                )
                continue
            try:
                self._insert(entries)
            except sqlite3.Error as error:
                self._losses.add("changes", count, f"{self._path}: {error}")

    def _insert(self, entries: list[tuple[Run, Change | None]]) -> None:
        encode = msgspec.msgpack.encode
        newest = {_key(run): run for run, _ in entries}
        runs = (
            (*key, run.index, time.time(), encode(levels.as_of(run.level, run)))
            for key, run in newest.items()
        )
        changes = ((*_key(run), change.index, encode(change)) for run, change in entries if change)
        with self._file:
            self._file.executemany(_PUT_RUN, runs)
            self._file.executemany("INSERT OR IGNORE INTO changes VALUES (?, ?, ?, ?)", changes)
        self._measure()

    def _peek(self, job_id: str) -> Batch | None:
        self._flush()
        query = "SELECT body FROM runs WHERE job_id = ? ORDER BY submit_index LIMIT 1"
        row = self._file.execute(query, (job_id,)).fetchone()
        if row is None:
            return None
        run = decode_msgpack(row[0], type=Run)
        rows = self._file.execute(
            f"SELECT body FROM changes WHERE {_UP_TO} ORDER BY log_index LIMIT ?",
            (*_key(run), run.index, BATCH_CHANGES),
        )
        return Batch(run, [decode_msgpack(body, type=Change) for (body,) in rows])

    def _remove(self, batch: Batch, with_run: bool) -> None:
        key, last = _key(batch.run), batch.changes[-1].index if batch.changes else 0
        with self._file:
            self._file.execute(f"DELETE FROM changes WHERE {_UP_TO}", (*key, last))
            if with_run and len(batch.changes) < BATCH_CHANGES:
                self._file.execute(f"DELETE FROM runs WHERE {_UP_TO}", (*key, batch.run.index))
        self._measure()


def _key(run: Run) -> tuple[str, int]:
    return run.job.job_id, run.job.submit_index
