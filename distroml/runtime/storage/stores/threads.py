"""Per-store thread pools for calling stores from an event loop, so that a hung store blocks no other.

A hung call cannot be cancelled. Its caller times out, but its thread and its slot stay occupied
until the store responds. A lost network drive thus costs a few threads, never all.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar

from distroml.errors import StoreError

MAX_STORES = 64
"""Limit on stores with calls in progress at the same time."""

_T = TypeVar("_T")


class StoreThreads:
    """Runs blocking store calls in one thread pool per store. Must be used from a single event loop.

    Args:
        purpose: the prefix of the threads' names.
        each: the maximum number of concurrent calls per store; additional calls are queued.
    """

    def __init__(self, purpose: str, each: int) -> None:
        self._purpose, self._each = purpose, each
        self._pools: dict[str, ThreadPoolExecutor] = {}
        self._calls: dict[str, int] = {}

    def busy(self, store: str) -> bool:
        """Return whether all threads of ``store`` are occupied."""
        return self._calls.get(store, 0) >= self._each

    async def run(self, store: str, work: Callable[[], _T], limit_s: float) -> _T:
        """Run ``work`` in one of the store's threads and return its result.

        Args:
            store: the store's name or URL.
            limit_s: the timeout, including the wait for a free thread.

        Raises:
            StoreError: the call timed out, or too many stores have calls in progress.
        """
        submitted = self._submit(store, work)
        call = asyncio.wrap_future(submitted)
        try:
            await asyncio.wait([call], timeout=limit_s)
            if call.done():
                return call.result()
        finally:
            call.cancel()  # only affects a call that is still queued
        raise StoreError(f"The checkpoint store {store} has not responded for {limit_s:.0f} s.")

    def close(self) -> None:
        """Cancel queued calls and shut down without waiting for running ones."""
        for pool in self._pools.values():
            pool.shutdown(wait=False, cancel_futures=True)

    def _submit(self, store: str, work: Callable[[], _T]) -> Future[_T]:
        pool = self._pools.get(store)
        if pool is None:
            if len(self._pools) >= MAX_STORES:
                raise StoreError(
                    f"{MAX_STORES} other checkpoint stores have calls in progress; {store} will be tried later."
                )
            name = f"{self._purpose}-store"
            pool = self._pools[store] = ThreadPoolExecutor(self._each, thread_name_prefix=name)
        submitted = pool.submit(work)
        self._calls[store] = self._calls.get(store, 0) + 1
        loop = asyncio.get_running_loop()
        submitted.add_done_callback(partial(self._ended, loop, store))
        return submitted

    def _ended(self, loop: asyncio.AbstractEventLoop, store: str, _: Future[Any]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed: the count no longer matters
            loop.call_soon_threadsafe(self._release, store)

    def _release(self, store: str) -> None:
        self._calls[store] -= 1
        if not self._calls[store]:
            del self._calls[store]
            self._pools.pop(store).shutdown(wait=False)
