"""The log lines of a ``MemoryHistory`` in a real store, so that pages and searches are the product's."""

from __future__ import annotations

import shutil
import tempfile
import weakref
from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

from distroml.http.services import LogLine
from distroml.runtime.history.log_pages import MAX_WORK, LogPage, LogPages, LogRequest
from distroml.runtime.history.records import StreamKey, encode_log
from distroml.runtime.history.storage.limits import HistoryLimits
from distroml.runtime.history.storage.store import HistoryStore

FLUSH_BYTES = 1024 * 1024


class StoredLogs:
    """``limits`` and ``max_work`` may be set until the first read."""

    def __init__(self) -> None:
        self.limits, self.max_work = HistoryLimits(), MAX_WORK
        self._seen: Counter[str] = Counter()

    @cached_property
    def _store(self) -> HistoryStore:
        directory = tempfile.mkdtemp(prefix="distroml-logs-")
        weakref.finalize(self, shutil.rmtree, directory, ignore_errors=True)
        return HistoryStore(Path(directory), self.limits)

    @cached_property
    def _pages(self) -> LogPages:
        return LogPages(self._store, max_work=self.max_work)

    async def read(self, job_id: str, records: Sequence[object], request: LogRequest) -> LogPage:
        store = self._store
        for one in records[self._seen[job_id] :]:
            if isinstance(one, LogLine):
                key = StreamKey(job_id, "run-1", one.generation, one.rank, "logs")
                store.append(key, store.next_seq(key), [encode_log(one.at, one.line)])
                if store.pending_bytes > FLUSH_BYTES:
                    store.flush()
        self._seen[job_id] = len(records)
        store.flush()
        return await self._pages.read(job_id, request)
