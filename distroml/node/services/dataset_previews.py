"""Creates dataset previews with limited concurrency, sharing work between identical requests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Final

from distroml.common.tasks import cancel_all
from distroml.errors import TooManyRequests
from distroml.model.datasets.dataset import DatasetVersion
from distroml.runtime.datasets.previews.documents import Preview, Wanted

if TYPE_CHECKING:  # a node without slots may have no numpy
    from distroml.runtime.datasets.index import Index
    from distroml.runtime.datasets.stores.interface import Supply

MAX_AT_ONCE = 2
MAX_WAITING = 6
SLOW_S = 4.0
"""The duration above which a preview is cached, since clients time out after 6 s and retry."""
KEPT_S = 15.0
"""How long a slow preview's result is cached for the client's retry."""
_THREADS: Final = 16

_Key = tuple[DatasetVersion, Wanted]


class Previews:
    """A node's queue of dataset previews, in which identical requests share one task."""

    def __init__(
        self,
        index: Callable[[DatasetVersion], Awaitable[Index]],
        supply: Callable[[DatasetVersion], Supply],
    ) -> None:
        self._index, self._supply = index, supply
        self._turns = asyncio.Semaphore(MAX_AT_ONCE)
        # A separate pool, so that a stalled store cannot exhaust the event loop's default executor.
        self._threads = ThreadPoolExecutor(_THREADS, "dataset-preview")
        self._tasks: dict[_Key, asyncio.Task[Preview]] = {}

    async def preview(self, version: DatasetVersion, wanted: Wanted) -> Preview:
        """Return a preview of a dataset version, joining an identical request if one is running.

        Raise ``TooManyRequests`` if the queue is full. Errors from reading the index and from ``make_preview``
        propagate.
        """
        key = version, wanted
        if key not in self._tasks:
            if sum(not task.done() for task in self._tasks.values()) >= MAX_AT_ONCE + MAX_WAITING:
                raise TooManyRequests(
                    f"This node already has {MAX_AT_ONCE + MAX_WAITING} previews to make, which is its limit; try "
                    "again later or at another node."
                )
            task = self._tasks[key] = asyncio.create_task(self._made(version, wanted))
            task.add_done_callback(partial(self._ended, key, task.get_loop().time()))
        return await asyncio.shield(self._tasks[key])

    async def stop(self) -> None:
        await cancel_all(self._tasks.values())
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _made(self, version: DatasetVersion, wanted: Wanted) -> Preview:
        index = await self._index(version)  # raises if numpy is not installed
        from distroml.runtime.datasets.previews.making import make_preview

        async with self._turns:
            supply = self._supply(version)
            return await make_preview(version.reference, index, supply, wanted, self._threads)

    def _ended(self, key: _Key, began: float, task: asyncio.Task[Preview]) -> None:
        loop = task.get_loop()
        if not task.cancelled() and not task.exception() and loop.time() - began > SLOW_S:
            loop.call_later(KEPT_S, self._tasks.pop, key)
        else:
            del self._tasks[key]
