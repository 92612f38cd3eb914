"""``Client``, the synchronous wrapper of ``AsyncClient``."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, TypeVar

from distroml.client.asynchronous import AsyncClient, Json
from distroml.client.calls.accounts import BlockingAccountCalls
from distroml.client.calls.archive import BlockingArchiveCalls
from distroml.client.calls.backups import BlockingBackupCalls
from distroml.client.calls.checkpoints import SAVE_TIMEOUT_S, BlockingCheckpointCalls
from distroml.client.calls.cluster import BlockingClusterCalls
from distroml.client.calls.datasets import BlockingDatasetCalls
from distroml.client.calls.doctor import BlockingDoctorCalls
from distroml.client.calls.experiments import BlockingExperimentCalls
from distroml.client.calls.inspection import BlockingInspectionCalls
from distroml.client.calls.jobs import BlockingJobCalls
from distroml.client.calls.logs import BlockingLogCalls
from distroml.client.calls.pausing import BlockingPausingCalls
from distroml.client.calls.pools import BlockingPoolCalls
from distroml.client.calls.projects import BlockingProjectCalls
from distroml.client.calls.queue import BlockingQueueCalls
from distroml.client.calls.records import BlockingRecordCalls
from distroml.client.calls.run_tables import BlockingRunTableCalls
from distroml.client.calls.sign_in import BlockingSignInCalls
from distroml.client.calls.storage import BlockingStorageCalls
from distroml.client.calls.voters import BlockingVoterCalls
from distroml.client.calls.webhooks import BlockingWebhookCalls
from distroml.client.calls.worker_groups import BlockingWorkerGroupCalls
from distroml.client.transport.session import DEFAULT_TIMEOUT_S

if TYPE_CHECKING:
    from distroml.client.types import ChangesMessage, StreamMessage

__all__ = ["SAVE_TIMEOUT_S", "AsyncClient", "Client", "Json"]

_T = TypeVar("_T")

INTERRUPT_POLL_S = 0.2
CLOSE_TIMEOUT_S = 5.0


class Client(
    BlockingAccountCalls,
    BlockingBackupCalls,
    BlockingCheckpointCalls,
    BlockingClusterCalls,
    BlockingDatasetCalls,
    BlockingDoctorCalls,
    BlockingExperimentCalls,
    BlockingInspectionCalls,
    BlockingJobCalls,
    BlockingLogCalls,
    BlockingPausingCalls,
    BlockingProjectCalls,
    BlockingQueueCalls,
    BlockingPoolCalls,
    BlockingStorageCalls,
    BlockingRecordCalls,
    BlockingRunTableCalls,
    BlockingArchiveCalls,
    BlockingSignInCalls,
    BlockingVoterCalls,
    BlockingWebhookCalls,
    BlockingWorkerGroupCalls,
):
    """A synchronous client for a DistroML cluster, with the same arguments and methods as ``AsyncClient``.

    Requests run on an event loop in a background thread, so the client is thread-safe and works inside a running event
    loop, such as a notebook's. Call ``close`` when done, or use it as a context manager.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        allow_http: bool = False,
    ) -> None:
        self._client = AsyncClient(
            urls, timeout_s=timeout_s, token=token, ca_file=ca_file, allow_http=allow_http
        )
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="distroml-client", daemon=True
        )
        self._thread.start()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def urls(self) -> tuple[str, ...]:
        """The base URLs of the nodes that this client may contact."""
        return self._client.urls

    @property
    def preferred_url(self) -> str:
        """The URL that the next request tries first, which is the last one that responded."""
        return self._client.preferred_url

    def close(self) -> None:
        """Cancel pending requests, close all connections and stop the background thread."""
        if self._loop.is_closed():
            return
        asyncio.run_coroutine_threadsafe(self._shut(), self._loop).result(CLOSE_TIMEOUT_S)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(CLOSE_TIMEOUT_S)
        self._loop.close()

    def stream(
        self, job_id: str, cursor: str | None = None, *, types: Sequence[str] = ()
    ) -> Iterator[StreamMessage]:
        """Iterate over a job's events up to its ``end`` event. See ``AsyncClient.stream`` for the arguments."""
        return self._each(self._client.stream(job_id, cursor, types=types))

    def stream_logs(self, job_id: str, cursor: str | None = None) -> Iterator[StreamMessage]:
        """Iterate over a job's ``log`` events and its ``end`` event. See ``AsyncClient.stream`` for ``cursor``."""
        return self._each(self._client.stream_logs(job_id, cursor))

    def stream_changes(self) -> Iterator[ChangesMessage]:
        """Iterate indefinitely over notifications of which jobs have changed. See ``AsyncClient.stream_changes``."""
        return self._each(self._client.stream_changes())

    def _each(self, events: AsyncGenerator[_T, None]) -> Iterator[_T]:
        try:
            while (event := self._run(_next(events))) is not None:
                yield event
        finally:
            self._run(events.aclose())

    def _run(self, work: Coroutine[Any, Any, _T]) -> _T:
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            # On Windows, Ctrl-C does not interrupt a wait for a lock.
            while sys.platform == "win32" and not future.done():
                concurrent.futures.wait([future], INTERRUPT_POLL_S)
            return future.result()
        except BaseException:
            future.cancel()
            raise

    async def _shut(self) -> None:
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await self._client.close()


def start_on(client: Client, work: Callable[[AsyncClient], Coroutine[Any, Any, _T]]) -> Future[_T]:
    """Start ``work`` with the underlying ``AsyncClient`` on the client's event loop, and return its future."""
    return asyncio.run_coroutine_threadsafe(work(client._client), client._loop)


def run_on(client: Client, work: Callable[[AsyncClient], Coroutine[Any, Any, _T]]) -> _T:
    """Run ``work`` with the underlying ``AsyncClient`` on the client's event loop, and return its result."""
    return client._run(work(client._client))


async def _next(events: AsyncGenerator[_T, None]) -> _T | None:
    return await anext(events, None)
