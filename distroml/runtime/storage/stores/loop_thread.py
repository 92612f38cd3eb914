"""A background event loop through which blocking code calls async object store libraries.

The loop starts on first use and runs until the process exits. A forked child gets its own. Clients are cached per loop.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, NamedTuple, TypeVar

from distroml.runtime.storage.thread_priority import give_way

MAX_IN_FLIGHT = 8
"""Limit on parts or ranges in flight per direction, across all stores of a process."""
MAX_CLIENTS = 16
CLOSE_TIMEOUT_S = 2.0
RETIRE_S = 120.0
"""Time that requests in flight get to finish after their client is discarded."""

_T = TypeVar("_T")


class LoopThread:
    """An event loop in a dedicated thread, with a cache of the clients that run in it.

    Args:
        low_priority: run the thread at a lower priority than training.
    """

    def __init__(self, *, low_priority: bool = True) -> None:
        self._low_priority = low_priority
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._clients: dict[Any, _Client] = {}
        self._retired: set[asyncio.Task[None]] = set()
        self._making: dict[Any, asyncio.Task[Any]] = {}
        """The pending creation of each client, which concurrent requests share. A hung one blocks no other key."""
        self.upload_slots = threading.BoundedSemaphore(MAX_IN_FLIGHT)
        """Limits the number of upload parts held in memory."""
        self.download_slots = asyncio.Semaphore(MAX_IN_FLIGHT)
        """Limits the number of concurrent range downloads."""

    def submit(self, work: Coroutine[Any, Any, _T]) -> Future[_T]:
        """Schedule ``work`` in the loop and return its future."""
        return asyncio.run_coroutine_threadsafe(work, self._running())

    def run(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run ``work`` and return its result; interrupting the wait cancels it."""
        future = self.submit(work)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    async def client(self, key: Any, make: Callable[[AsyncExitStack], Awaitable[_T]]) -> _T:
        """Get or create the client for ``key``. Call it in the loop.

        Cancelling the wait does not cancel the creation, since others may be waiting too.

        Args:
            make: creates the client and registers its cleanup on the exit stack.
        """
        client: _T
        if (cached := self._clients.get(key)) is not None:
            client = cached.made
            return client
        if (creation := self._making.get(key)) is None:
            creation = asyncio.get_running_loop().create_task(self._make(key, make))
            self._making[key] = creation
            creation.add_done_callback(partial(self._on_made, key))
        client = await asyncio.shield(creation)
        return client

    async def _make(self, key: Any, make: Callable[[AsyncExitStack], Awaitable[_T]]) -> _T:
        async with AsyncExitStack() as stack:
            client = await make(stack)
            while len(self._clients) >= MAX_CLIENTS:
                self.discard(next(iter(self._clients)))
            self._clients[key] = _Client(client, stack.pop_all(), time.monotonic())
            return client

    def _on_made(self, key: Any, creation: asyncio.Task[Any]) -> None:
        del self._making[key]
        if not creation.cancelled():
            creation.exception()  # mark it as retrieved: there may be no waiter left

    def discard(self, key: Any, min_age_s: float = 0.0) -> None:
        """Drop the cached client for ``key`` if it is at least ``min_age_s`` old, so that a new one is created.

        Requests in flight get ``RETIRE_S`` to finish. Must be called in the loop's thread.
        """
        cached = self._clients.get(key)
        if cached is not None and time.monotonic() - cached.made_s >= min_age_s:
            del self._clients[key]
            task = asyncio.get_running_loop().create_task(_close_later(cached.stack))
            self._retired.add(task)
            task.add_done_callback(self._retired.discard)

    def close(self) -> None:
        """Close all clients and stop the thread, waiting at most ``CLOSE_TIMEOUT_S`` for each of the two."""
        with self._lock:
            loop, thread = self._loop, self._thread
            self._loop = self._thread = None
        if loop is None or thread is None:
            return
        with contextlib.suppress(Exception):
            asyncio.run_coroutine_threadsafe(self._close_clients(), loop).result(CLOSE_TIMEOUT_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(CLOSE_TIMEOUT_S)

    async def _close_clients(self) -> None:
        for key in list(self._clients):
            self.discard(key)
        await asyncio.sleep(0)  # let each task start, so that it cleans up when cancelled
        ending = [*self._retired, *self._making.values()]
        for task in ending:
            task.cancel()
        await asyncio.gather(*ending, return_exceptions=True)

    def _running(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._thread = threading.Thread(
                    target=_main,
                    args=(self._loop, self._low_priority),
                    name="store-loop",
                    daemon=True,
                )
                self._thread.start()
            return self._loop


class _Client(NamedTuple):
    made: Any
    stack: AsyncExitStack
    made_s: float


async def _close_later(stack: AsyncExitStack) -> None:
    try:
        await asyncio.sleep(RETIRE_S)
    finally:
        await stack.aclose()


_current, _urgent = LoopThread(), LoopThread(low_priority=False)
_inherited: list[LoopThread] = []
"""A fork's copies of its parent's loops. Finalizing their connections would remove them from the epoll set that both share."""


def loop_thread() -> LoopThread:
    """Return this process's low-priority loop thread."""
    return _current


def urgent_loop_thread() -> LoopThread:
    """Return the normal-priority loop thread for dataset reads, which must not queue behind checkpoints."""
    return _urgent


def _main(loop: asyncio.AbstractEventLoop, low_priority: bool) -> None:
    if low_priority:
        give_way()
    asyncio.set_event_loop(loop)
    loop.run_forever()
    loop.close()


def _reset_after_fork() -> None:
    """Reset after a fork: the child has no threads and must not use its parent's connections."""
    global _current, _urgent
    _inherited.extend((_current, _urgent))
    _current, _urgent = LoopThread(), LoopThread(low_priority=False)


os.register_at_fork(after_in_child=_reset_after_fork)
atexit.register(lambda: _current.close())
atexit.register(lambda: _urgent.close())
