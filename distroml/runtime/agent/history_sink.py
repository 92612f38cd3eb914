"""Writes local workers' metrics and logs to history, one stream per generation, rank and type."""

from __future__ import annotations

import time

from distroml.common.lru import trim
from distroml.model.reports import WorkerFact
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.history.records import (
    MAX_RECORD_BYTES,
    Kind,
    StreamKey,
    encode_log,
    encode_metric,
)
from distroml.runtime.history.storage.store import HistoryStore

MAX_OWN_STREAMS = 4096


class HistoryWriter:
    """A writer of workers' metrics and logs to the history store, which counts dropped records.

    The store rejects records only while more than its ``pending_bytes`` are waiting for a slow disk. They are then
    dropped rather than buffered, because training must not wait for telemetry. Oversized records, which only user code
    can produce, are dropped too.
    """

    def __init__(self, store: HistoryStore) -> None:
        self._store = store
        self.dropped = 0
        self._own: dict[StreamKey, None] = {}
        """Streams that this process has added to, the newest last."""

    def take_metrics(self, worker: WorkerFact, records: tuple[MetricRecord, ...]) -> None:
        """Append metrics of one rank.

        A worker whose agent crashed resends its newest metrics to the next one; those that were written are left out.
        """
        key = _key(worker, "metrics")
        encoded = [encode_metric(record) for record in records]
        if encoded and (newest := self._newest(key)) in encoded:
            encoded = encoded[encoded.index(newest) + 1 :]
        self._append(key, encoded)

    def take_logs(self, worker: WorkerFact, lines: list[str]) -> None:
        """Append lines of one rank's output."""
        now = time.time()
        self._append(_key(worker, "logs"), [encode_log(now, line) for line in lines])

    def _newest(self, key: StreamKey) -> bytes | None:
        """Return the last record from a previous agent, or None once this agent has written the stream."""
        if key in self._own or not (after := self._store.next_seq(key)):
            return None
        return next(reversed(self._store.read(key, after - 1)), None)

    def _append(self, key: StreamKey, records: list[bytes]) -> None:
        fitting = [record for record in records if len(record) <= MAX_RECORD_BYTES]
        self.dropped += len(records) - len(fitting)
        self._own[key] = None
        trim(self._own, MAX_OWN_STREAMS)
        first = self._store.next_seq(key)
        wanted = self._store.append(key, first, fitting)
        self.dropped += max(0, first + len(fitting) - wanted)


def _key(worker: WorkerFact, kind: Kind) -> StreamKey:
    return StreamKey(worker.job_id, worker.run_id, worker.generation, worker.rank, kind)
