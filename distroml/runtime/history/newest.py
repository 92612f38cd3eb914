"""The newest values of each job's metrics, for job lists. Served from memory, however long the
history is.

Values recorded before this node started, or evicted from memory, are read on demand from the ends
of the job's streams.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from msgspec import Struct

from distroml.runtime.history.records import (
    MAX_RECORD_BYTES,
    StreamKey,
    UndecodableRecord,
    decode_metric,
)
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.history.storage.subscriptions import Written

MAX_VALUES = 300_000
"""The maximum number of cached metric values, at about 150 bytes each. The least recently written jobs are evicted.

A search by a metric reads all jobs, and this is enough for 20,000 jobs with a dozen metrics each.
"""
RECENT_JOBS = 1024
"""The number of most recently written jobs whose metrics a job list reads from disk after a restart."""
MAX_NAMES = 256
"""Limit on metric names per job (four full records' worth); the first ones reported are kept."""
READ_RECORDS = 1024
"""The number of most recent records that are read to load a job's values, which takes about 2 ms.

Metrics that occur only in earlier records are omitted.
"""


class Newest(Struct, frozen=True):
    """The newest metrics that rank 0 reported."""

    step: int = 0
    """Steps completed."""
    epoch: int = 0
    values: dict[str, float] = {}
    """Each metric's value at its highest step in the newest generation."""


class _Value(Struct, frozen=True, gc=False):
    generation: int
    step: int
    value: float


class _JobValues:
    """The cached newest metric values of one job."""

    def __init__(self) -> None:
        self.at = 0.0
        """When the newest record was made, in Unix seconds."""
        self._place = (0, 0, 0)
        """The highest (generation, step, epoch) seen."""
        self._values: dict[str, _Value] = {}
        self._newest: Newest | None = None
        """The cached result of ``newest``, reset when records are added."""

    def add(self, generation: int, records: Iterable[bytes]) -> None:
        """Add one generation's records in order. Generations may arrive in any order."""
        self._newest = None
        for raw in records:
            try:
                record = decode_metric(raw)
            except UndecodableRecord:
                continue
            self.at = max(self.at, record.at)
            self._place = max(self._place, (generation, record.step, record.epoch))
            for name, value in record.values.items():
                held = self._values.get(name)
                if held is None and len(self._values) >= MAX_NAMES:
                    continue
                if held is None or (held.generation, held.step) <= (generation, record.step):
                    self._values[name] = _Value(generation, record.step, value)

    @property
    def size(self) -> int:
        """The cache cost: the number of values, plus one for the job itself."""
        return 1 + len(self._values)

    def newest(self) -> Newest:
        if self._newest is None:
            _, step, epoch = self._place
            values = {name: entry.value for name, entry in self._values.items()}
            self._newest = Newest(step, epoch, values)
        return self._newest


class NewestValues:
    """A cache of each job's newest metric values from rank 0, updated as ``store`` is written.

    Streams for which ``is_undone`` returns True belong to a run that a restore discarded, and are ignored.
    """

    def __init__(
        self, store: HistoryStore, is_undone: Callable[[StreamKey], bool] = lambda key: False
    ) -> None:
        self._store, self._is_undone = store, is_undone
        self._jobs: dict[str, _JobValues] = {}
        self._size = 0
        self._unread: set[str] = set()
        """The recently written jobs that have not been loaded from disk since this node started."""
        self._has_listed = False
        store.listen(self._on_written)

    def known(self, job_id: str) -> Newest:
        """Return a job's newest values from memory only; they are empty if the job is not cached."""
        known = self._jobs.get(job_id)
        return known.newest() if known else Newest()

    async def find(self, job_id: str, *, one_of_many: bool = False) -> Newest:
        """Return a job's newest values, reading them from disk if they are not cached.

        Args:
            one_of_many: set when listing jobs. Uncached jobs other than the ``RECENT_JOBS`` most recent ones then get
                empty values, because reading thousands of jobs takes seconds.
        """
        if one_of_many and not self._has_listed:
            await self._store.ordered()
            self._unread = set(self._store.jobs()[:RECENT_JOBS]) - self._jobs.keys()
            self._has_listed = True
        if job_id not in self._jobs and (job_id in self._unread or not one_of_many):
            newest = self._read(job_id).newest()
            self._store.close_idle_jobs()
            await asyncio.sleep(0)
            return newest
        return self.known(job_id)

    def forget(self, job_id: str) -> None:
        """Remove a job from the cache."""
        if known := self._jobs.pop(job_id, None):
            self._size -= known.size
        self._unread.discard(job_id)

    def _read(self, job_id: str) -> _JobValues:
        self._unread.discard(job_id)
        known, budget = _JobValues(), READ_RECORDS
        heads = self._store.heads(job_id)
        for key in sorted(filter(self._counts, heads), key=lambda key: -key.generation):
            start = max(self._store.first_seq(key), heads[key] - budget)
            records = self._store.read(key, start, READ_RECORDS * MAX_RECORD_BYTES)
            known.add(key.generation, records)
            budget -= len(records)
            if budget <= 0:
                break
        self._jobs[job_id] = known
        self._grew(known.size)
        return known

    def _grew(self, values: int) -> None:
        self._size += values
        while self._size > MAX_VALUES:
            self.forget(min(self._jobs, key=lambda job_id: self._jobs[job_id].at))

    def _on_written(self, written: Written, local: bool) -> None:
        key = written.key
        if not self._counts(key):
            return
        if key.job_id not in self._jobs:
            self._read(key.job_id)
        # Process every record: any may hold a metric's last value, such as a final loss logged before a long curve.
        if known := self._jobs.get(key.job_id):
            before = known.size
            known.add(key.generation, written.records)
            self._grew(known.size - before)

    def _counts(self, key: StreamKey) -> bool:
        return key.kind == "metrics" and key.rank == 0 and not self._is_undone(key)
