"""The previews of datasets that one node makes: few at a time, and none twice at once."""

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
"""Clients give up on a node that is silent for six seconds, and ask again."""
KEPT_S = 15.0
"""How long the outcome of a slow preview waits for that."""
_THREADS: Final = 16

_Key = tuple[DatasetVersion, Wanted]


class Previews:
    def __init__(
        self,
        index: Callable[[DatasetVersion], Awaitable[Index]],
        supply: Callable[[DatasetVersion], Supply],
    ) -> None:
        self._index, self._supply = index, supply
        self._turns = asyncio.Semaphore(MAX_AT_ONCE)
        # Not the loop's own threads, which a store that stalls must not use up.
        self._threads = ThreadPoolExecutor(_THREADS, "dataset-preview")
        self._tasks: dict[_Key, asyncio.Task[Preview]] = {}

    async def preview(self, version: DatasetVersion, wanted: Wanted) -> Preview:
        """Raises ``TooManyRequests``, and what ``make_preview`` and reading an index raise."""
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
        index = await self._index(version)  # refuses where there is no numpy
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
