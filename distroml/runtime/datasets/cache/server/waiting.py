"""Lets the threads that serve chunks make blocking calls into the node's event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Protocol, TypeVar
from weakref import WeakValueDictionary

from distroml.common.tasks import cancel_all
from distroml.errors import DataAway
from distroml.model.datasets.dataset import DatasetVersion

if TYPE_CHECKING:
    from distroml.runtime.datasets.index import Index

WAIT_S = 300.0

_T = TypeVar("_T")


class Indexes(Protocol):
    """Asynchronous access to the dataset indexes, file scans and file listings that a node stores."""

    async def index(self, version: DatasetVersion) -> Index: ...
    async def encoded(self, version: DatasetVersion) -> bytes: ...
    async def scans(self, version: DatasetVersion) -> bytes: ...
    async def listing(self, tree: str) -> bytes: ...
    async def store_listing(self, listing: bytes) -> str: ...


class NodeLoop:
    """Runs coroutines in the node's event loop on behalf of other threads.

    Call ``open`` and ``close`` in the loop, and ``run`` from other threads.
    """

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._calls: set[asyncio.Task[object]] = set()

    def open(self) -> None:
        self._loop = asyncio.get_running_loop()

    async def close(self) -> None:
        self._loop = None
        await cancel_all(self._calls)

    def run(self, work: Callable[[], Awaitable[_T]]) -> _T:
        """Run ``work`` in the loop and return its result. Raise ``DataAway`` on timeout or if the node is not running."""
        loop = self._loop
        if loop is None:
            raise DataAway("The node is starting or stopping.")
        call = asyncio.run_coroutine_threadsafe(self._tracked(work), loop)
        try:
            return call.result(WAIT_S)
        except concurrent.futures.CancelledError:
            raise DataAway("The node is stopping.") from None
        except TimeoutError:
            call.cancel()
            raise DataAway(f"The node has waited {WAIT_S:.0f} s for other nodes.") from None

    async def _tracked(self, work: Callable[[], Awaitable[_T]]) -> _T:
        task = asyncio.current_task()
        if self._loop is None or task is None:
            raise asyncio.CancelledError
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        return await work()


class BlockingIndexes:
    """A blocking wrapper around ``Indexes``, for use outside the event loop."""

    def __init__(self, indexes: Indexes, loop: NodeLoop) -> None:
        self._indexes, self._loop = indexes, loop
        self._known: WeakValueDictionary[str, Index] = WeakValueDictionary()
        """Weak references to loaded indexes, so that serving a cached chunk needs no call into the loop."""

    def index(self, version: DatasetVersion) -> Index:
        if (index := self._known.get(version.index)) is None:
            index = self._loop.run(partial(self._indexes.index, version))
            self._known[version.index] = index
        return index

    def encoded(self, version: DatasetVersion) -> bytes:
        return self._loop.run(partial(self._indexes.encoded, version))

    def scans(self, version: DatasetVersion) -> bytes:
        return self._loop.run(partial(self._indexes.scans, version))

    def listing(self, tree: str) -> bytes:
        return self._loop.run(partial(self._indexes.listing, tree))

    def store_listing(self, listing: bytes) -> str:
        return self._loop.run(partial(self._indexes.store_listing, listing))
