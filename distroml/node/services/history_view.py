"""Reads metrics and logs from this node's disk, and converts them to the API's types."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, suppress

from distroml.errors import InvalidRequest, StoreError
from distroml.http.services import HistoryBatch, LatestMetrics, LogLine, MetricPoint, Series
from distroml.http.streams.wakes import Wakes
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.history.following import Entry, follow
from distroml.runtime.history.log_pages import LogPage, LogPages, LogRequest
from distroml.runtime.history.newest import Newest, NewestValues
from distroml.runtime.history.queries import HistoryQueries
from distroml.runtime.history.records import StreamKey, UndecodableRecord, decode_log, decode_metric
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.history.storage.subscriptions import Written

RECORDS_PER_TURN = 32
"""The number of records read before yielding to the event loop, which takes about 1 ms including their cursors."""
JOBS_PER_TURN = 1024
NEWS_WAIT_S = 5.0
_NO_JOB = "none"


class HistoryView:
    """A read-only view of the locally stored metrics and logs, in the API's types.

    Args:
        caught_up: waits until this node has the records of a job that it missed while down.
        is_imported: returns whether a job was imported, and so has no history. Records under its
            id await archiving and belong to a removed job, possibly of another project.
        is_undone: returns whether a stream belongs to a run that a lost cluster started after its
            backup. The metrics of such a stream are ignored.
    """

    def __init__(
        self,
        store: HistoryStore,
        caught_up: Callable[[str], Awaitable[None]],
        is_imported: Callable[[str], bool] = lambda job_id: False,
        is_undone: Callable[[StreamKey], bool] = lambda key: False,
    ) -> None:
        self._store = store
        self._caught_up = caught_up
        self._is_imported = is_imported
        self._queries = HistoryQueries(store, is_undone=is_undone)
        self._newest = NewestValues(store, is_undone)
        self._logs = LogPages(store)
        self._wakes = Wakes()
        store.listen(self._on_written)

    async def caught_up(self, job_id: str) -> None:
        await self._caught_up(job_id)

    async def newest(self, job_id: str) -> Newest:
        return await self._newest.find(self._stored_as(job_id))

    def newest_in_memory(self, job_id: str) -> Newest:
        """Return a job's newest metrics if some were written since this node started."""
        return self._newest.known(job_id)

    async def newest_of_all(
        self, job_ids: Sequence[str], *, one_of_many: bool = False
    ) -> list[Newest]:
        results = []
        for job_id in job_ids:
            results.append(
                await self._newest.find(self._stored_as(job_id), one_of_many=one_of_many)
            )
            if len(results) % JOBS_PER_TURN == 0:
                await asyncio.sleep(0)
        return results

    async def metric_extreme(
        self, job_id: str, name: str, *, highest: bool
    ) -> tuple[int, float] | None:
        return await self._queries.metric_extreme(self._stored_as(job_id), name, highest=highest)

    async def latest_metrics(self, job_id: str) -> LatestMetrics:
        await self.caught_up(job_id)
        latest, complete = await self._queries.latest_metrics(self._stored_as(job_id))
        values = {name: point.value for name, point in latest.items()}
        ranks = tuple(self._queries.metric_ranks(self._stored_as(job_id)))
        return LatestMetrics(values=values, complete=complete, ranks=ranks)

    async def metric_series(
        self,
        job_id: str,
        name: str,
        from_step: int,
        to_step: int | None,
        max_points: int,
        rank: int | None = None,
    ) -> Series:
        await self.caught_up(job_id)
        series = await self._queries.metric_series(
            self._stored_as(job_id), name, from_step, to_step, max_points, rank
        )
        return Series(
            steps=tuple(point.step for point in series.points),
            values=tuple(point.value for point in series.points),
            times=tuple(point.at for point in series.points),
            means=tuple(series.means),
            total=series.total,
            whole_from_step=series.whole_from_step,
        )

    async def log_lines(self, job_id: str, rank: int | None, tail: int) -> Sequence[LogLine]:
        await self.caught_up(job_id)
        page = await self._queries.log_lines(self._stored_as(job_id), rank=rank, tail=tail)
        return [
            LogLine(generation=entry.generation, rank=entry.rank, at=entry.at, line=entry.line)
            for entry in page.lines
        ]

    async def log_page(self, job_id: str, request: LogRequest) -> LogPage:
        await self.caught_up(job_id)
        return await self._logs.read(self._stored_as(job_id), request)

    async def end_position(self, job_id: str) -> str:
        return follow(self._store, self._stored_as(job_id), from_now=True).cursor()

    async def read_after(self, job_id: str, position: str | None, limit: int) -> HistoryBatch:
        try:
            follower = follow(self._store, self._stored_as(job_id), position)
        except InvalidRequest as error:
            raise ValueError(error.detail) from None
        records: list[tuple[MetricPoint | LogLine, str]] = []
        reads = 0
        more = True
        try:
            while len(records) < limit:
                reads += 1
                if reads % RECORDS_PER_TURN == 0:
                    await asyncio.sleep(0)
                entry = await follower.stored()
                if entry is None:
                    more = False
                    break
                record = _shown(entry)
                if record is not None:
                    records.append((record, follower.cursor()))
        finally:
            follower.close()
        return HistoryBatch(records=tuple(records), position=follower.cursor(), more=more)

    def watch(self, job_id: str, wake: asyncio.Event) -> AbstractContextManager[None]:
        return self._wakes.watch(job_id, wake)

    async def wait_for_new_records(self, job_id: str, seen: int) -> int:
        """Wait up to ``NEWS_WAIT_S`` for a job's record count to differ from ``seen``, and return it."""
        wake = asyncio.Event()
        with self.watch(job_id, wake), suppress(TimeoutError):
            if self._records(job_id) == seen:
                async with asyncio.timeout(NEWS_WAIT_S):
                    await wake.wait()
        return self._records(job_id)

    def _records(self, job_id: str) -> int:
        return sum(self._store.heads(job_id).values())

    async def file_names(self, job_id: str) -> list[str]:
        """List a job's history files. They are small, and may grow or be deleted at any time."""
        directory = self._store.path(job_id)
        return await asyncio.to_thread(
            lambda: sorted(path.name for path in directory.glob("[!.]*"))
        )

    async def file(self, job_id: str, name: str) -> bytes | None:
        """Read one history file, or return None if it was evicted. Raise StoreError on I/O errors."""
        try:
            return await asyncio.to_thread((self._store.path(job_id) / name).read_bytes)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise StoreError(str(error)) from None

    def forget(self, job_id: str) -> None:
        """Drop the cached data of a removed job."""
        self._queries.forget(job_id)
        self._newest.forget(job_id)

    def _stored_as(self, job_id: str) -> str:
        return _NO_JOB if self._is_imported(job_id) else job_id

    def _on_written(self, written: Written, local: bool) -> None:
        self._wakes.wake(written.key.job_id)


def _shown(entry: Entry) -> MetricPoint | LogLine | None:
    key = entry.key
    try:
        if key.kind == "logs":
            line = decode_log(entry.record)
            return LogLine(generation=key.generation, rank=key.rank, at=line.at, line=line.line)
        metric: MetricRecord = decode_metric(entry.record)
    except UndecodableRecord:
        return None
    return MetricPoint(
        step=metric.step,
        epoch=metric.epoch,
        generation=key.generation,
        rank=key.rank,
        at=metric.at,
        values=metric.values,
    )
