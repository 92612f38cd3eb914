"""Reads job history from the local disk if this node stores all of it, and otherwise from a voter."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import TypeVar

import msgspec

from distroml.common.lru import put_newest
from distroml.common.tasks import cancel_all
from distroml.errors import InvalidRequest, Unavailable
from distroml.http.services import HistoryBatch, LatestMetrics, LogLine, Series
from distroml.http.streams.wakes import Wakes
from distroml.node.services import history_queries as queries
from distroml.node.services.history_view import HistoryView
from distroml.runtime.history.forwarding import Forwarding, Links
from distroml.runtime.history.log_pages import LogPage, LogRequest
from distroml.runtime.history.newest import Newest
from distroml.runtime.history.placement import Placement

NEWEST_WAIT_S, NEWEST_WAIT_PER_JOB_S = 1.0, 0.005
"""The base and per-job timeouts for fetching jobs' newest metrics, which a voter may read from disk."""
MAX_REMEMBERED = 4096
"""The number of jobs whose newest metrics are cached as a fallback if no voter responds."""

_A = TypeVar("_A")


class HistoryAccess:
    """The router of history queries, which runs them locally or forwards them to a voter.

    It implements ``http.services.History``, and also serves queries forwarded by other nodes.

    Args:
        is_behind: returns whether this node is known to be missing some of a job's records.
    """

    def __init__(
        self,
        name: str,
        view: HistoryView,
        links: Links,
        *,
        placement: Callable[[], Placement],
        leader: Callable[[], str | None],
        is_behind: Callable[[str], bool],
    ) -> None:
        self._name, self._view = name, view
        self._placement, self._is_behind = placement, is_behind
        self._forwarding = Forwarding(
            name, links, placement=placement, leader=leader, serve=self._serve
        )
        self._remembered: dict[str, Newest] = {}
        self._wakes = Wakes()
        self._listening: dict[str, asyncio.Task[None]] = {}
        """The tasks that long-poll a voter for new records, keyed by the watched job's id."""

    async def close(self) -> None:
        await cancel_all(self._listening.values())
        await self._forwarding.close()

    def forget(self, job_id: str) -> None:
        """Drop the cached data of a removed job."""
        self._view.forget(job_id)
        self._remembered.pop(job_id, None)

    @property
    def _keeps_all(self) -> bool:
        return self._placement().keeps_all(self._name)

    async def _ask(self, query: queries.Query[_A]) -> _A:
        if self._keeps_all:
            return await query.answer(self._view)
        return query.decoded_answer((await self._forwarding.ask(_encoded(query))).data)

    async def _serve(self, data: bytes) -> bytes | None:
        """Run a forwarded query, or return None if the local history is incomplete or stale."""
        if not (self._keeps_all and self._placement().is_current):
            return None
        query = queries.decode(data)
        if isinstance(query, queries.JobQuery):
            await self._view.caught_up(query.job_id)
            if self._is_behind(query.job_id):
                return None
        return await query.encoded_answer(self._view)

    # --- metrics and logs --------------------------------------------------------------------------------------

    async def caught_up(self, job_id: str) -> None:
        if self._keeps_all:
            await self._view.caught_up(job_id)

    async def latest_metrics(self, job_id: str) -> LatestMetrics:
        return await self._ask(queries.Latest(job_id))

    async def metric_series(
        self,
        job_id: str,
        name: str,
        from_step: int,
        to_step: int | None,
        max_points: int,
        rank: int | None = None,
    ) -> Series:
        return await self._ask(queries.SeriesOf(job_id, name, from_step, to_step, max_points, rank))

    async def metric_extreme(
        self, job_id: str, name: str, *, highest: bool
    ) -> tuple[int, float] | None:
        return await self._ask(queries.Extreme(job_id, name, highest))

    async def log_lines(self, job_id: str, rank: int | None, tail: int) -> Sequence[LogLine]:
        return await self._ask(queries.Tail(job_id, rank, tail))

    async def log_page(self, job_id: str, request: LogRequest) -> LogPage:
        return await self._ask(queries.Page(job_id, request))

    async def files(self, job_id: str) -> AsyncIterator[tuple[str, bytes]]:
        """Yield the name and contents of each of a job's history files.

        All files come from the same node, because segment boundaries differ between nodes.

        Raises:
            StoreError: a file cannot be read.
            Unavailable: the voter has stopped responding.
        """
        if self._keeps_all:
            await self._view.caught_up(job_id)
            voter, names = None, await self._view.file_names(job_id)
        else:
            listing = queries.FileNames(job_id)
            voter, data = await self._forwarding.ask(_encoded(listing))
            names = listing.decoded_answer(data)
        for name in names:
            query = queries.File(job_id, name)
            if voter is None:
                content = await query.answer(self._view)
            else:
                response = await self._forwarding.ask(_encoded(query), only=voter)
                content = query.decoded_answer(response.data)
            if content is not None:
                yield name, content

    # --- newest values -----------------------------------------------------------------------------------------

    async def newest(self, job_id: str) -> Newest:
        if self._keeps_all:
            return await self._view.newest(job_id)
        return (await self.newest_of_all([job_id]))[0]

    async def newest_of_all(
        self, job_ids: Sequence[str], *, one_of_many: bool = False
    ) -> list[Newest]:
        if self._keeps_all:
            return await self._view.newest_of_all(job_ids, one_of_many=one_of_many)
        results: list[Newest] = []
        # Listing and changing jobs must work even if no voter responds.
        with contextlib.suppress(Unavailable, TimeoutError):
            while len(results) < len(job_ids) and self._forwarding.voters():
                batch = tuple(job_ids[len(results) : len(results) + queries.MAX_JOBS])
                async with asyncio.timeout(NEWEST_WAIT_S + NEWEST_WAIT_PER_JOB_S * len(batch)):
                    response = await self._ask(queries.NewestOf(batch, one_of_many))
                results += response
        for job_id, newest in zip(job_ids[:MAX_REMEMBERED], results, strict=False):
            put_newest(self._remembered, job_id, newest, MAX_REMEMBERED)
        return results + [
            self._remembered.get(job_id, Newest()) for job_id in job_ids[len(results) :]
        ]

    # --- following ---------------------------------------------------------------------------------------------

    async def end_position(self, job_id: str) -> str:
        return await self._ask(queries.End(job_id))

    async def read_after(self, job_id: str, position: str | None, limit: int) -> HistoryBatch:
        if self._keeps_all:
            return await self._view.read_after(job_id, position, limit)
        if job_id not in self._listening and job_id in self._wakes.jobs:
            self._listening[job_id] = asyncio.create_task(self._listen(job_id), name="history-news")
        try:
            return (await self._ask(queries.After(job_id, position, limit))).for_api()
        except InvalidRequest as error:
            raise ValueError(error.detail) from None

    @contextlib.contextmanager
    def watch(self, job_id: str, wake: asyncio.Event) -> Iterator[None]:
        with self._view.watch(job_id, wake), self._wakes.watch(job_id, wake):
            yield

    async def _listen(self, job_id: str) -> None:
        """Long-poll a voter, and wake a job's readers whenever it may have new records.

        If polling fails, the next read restarts it.
        """
        seen = -1
        try:
            with contextlib.suppress(Unavailable):
                while job_id in self._wakes.jobs and not self._keeps_all:
                    seen = await self._ask(queries.News(job_id, seen))
                    self._wakes.wake(job_id)
        finally:
            del self._listening[job_id]


def _encoded(query: queries.Query[_A]) -> bytes:
    return msgspec.msgpack.encode(query)
