"""A dedicated thread that performs Raft's disk operations and tracks disk failures.

The Raft loop waits for this thread. A failed operation is retried until it succeeds or the node stops, because nothing
after it may be acknowledged. A second thread encodes and writes large Raft snapshots in the background.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from distroml.common.backoff import Backoff
from distroml.consensus.raft.log import DiskOp
from distroml.consensus.raft.snapshot import Draft, Snapshot
from distroml.consensus.raft.storage.directory import Recovered, Storage, open_storage
from distroml.consensus.raft.storage.disk import Disk
from distroml.consensus.raft.storage.wal import Identity

logger = logging.getLogger(__name__)

RETRY: Final = Backoff(first_s=0.05, limit_s=1.0)
CLOSE_LIMIT_S: Final = 5.0
"""The close timeout for a hung disk. Exiting is safe: nothing unsynced was acknowledged."""


class SyncThread:
    """An asyncio interface to the threads that perform Raft's disk I/O.

    `on_trouble` is called in the event loop when the disk starts to fail or hang.
    """

    def __init__(
        self,
        name: str,
        *,
        hang_s: float,
        rng: random.Random,
        on_trouble: Callable[[], None],
    ) -> None:
        self._name = name
        self._hang_s = hang_s
        self._rng = rng
        self._on_trouble = on_trouble
        self._executor = ThreadPoolExecutor(1, thread_name_prefix=f"raft-sync-{name}")
        self._drafter = ThreadPoolExecutor(1, thread_name_prefix=f"raft-snapshot-{name}")
        self._storage: Storage | None = None
        self._stopping = asyncio.Event()
        self.busy = False
        """Whether disk operations are in progress, so that the in-memory log is not yet durable."""
        self.trouble = ""
        """A description of the current disk problem; empty if there is none."""
        self.last_sync_ms = 0.0
        self.syncs = 0

    async def open(self, directory: Path, identity: Identity, disk: Disk) -> Recovered:
        """Open the Raft directory and recover it. Raises StorageCorrupt, StorageInUse or OSError."""
        loop = asyncio.get_running_loop()
        self._storage, recovered = await loop.run_in_executor(
            self._executor, open_storage, directory, identity, disk
        )
        return recovered

    async def persist(self, ops: list[DiskOp]) -> bool:
        """Perform operations in order, retrying on errors. Return False if stopped before all are durable."""
        loop = asyncio.get_running_loop()
        waiting = deque(ops)
        retry_s = RETRY.first_s
        self.busy = True  # stays set if the node stops before they are durable
        while not self._stopping.is_set():
            alarm = loop.call_later(self._hang_s, self._hangs)
            started = time.perf_counter()
            try:
                await loop.run_in_executor(self._executor, self._perform, waiting)
            except OSError as error:
                self._set_trouble(f"disk: {error}; nothing is acknowledged until it works")
                await self._pause(self._rng.uniform(0.5, 1.0) * retry_s)
                retry_s = RETRY.after(retry_s)
            else:
                self.last_sync_ms = (time.perf_counter() - started) * 1e3
                self.syncs += 1
                self._set_trouble("")
                self.busy = False
                return True
            finally:
                alarm.cancel()
        return False

    async def prepare(self, draft: Draft) -> Snapshot | Exception:
        """Encode and pre-write a Raft snapshot in the background; return it or the exception raised."""
        storage = self._storage
        assert storage is not None, "turns run only while it is open"

        def finish() -> Snapshot | Exception:
            try:
                snapshot = draft.finish()
                storage.prepare(snapshot)
            except Exception as error:
                return error
            return snapshot

        return await asyncio.get_running_loop().run_in_executor(self._drafter, finish)

    def stop(self) -> None:
        """Stop retrying. An operation in progress runs to completion."""
        self._stopping.set()

    async def close(self) -> None:
        self.stop()
        storage, self._storage = self._storage, None
        if storage is not None:
            loop = asyncio.get_running_loop()
            closing = loop.run_in_executor(self._executor, self._close, storage)
            await asyncio.wait({closing}, timeout=CLOSE_LIMIT_S)
        self._executor.shutdown(wait=False)

    def _close(self, storage: Storage) -> None:
        self._drafter.shutdown()  # the directory stays locked while a snapshot is written into it
        storage.close()

    def _perform(self, waiting: deque[DiskOp]) -> None:
        """Perform operations in the sync thread, removing each from `waiting` once it is durable."""
        storage = self._storage
        if storage is None:
            return
        while waiting:
            storage.perform(waiting[0])
            waiting.popleft()

    def _hangs(self) -> None:
        self._set_trouble(f"disk: a write takes longer than {self._hang_s:g} s")

    def _set_trouble(self, trouble: str) -> None:
        if bool(trouble) != bool(self.trouble):
            logger.warning("raft node %s: %s", self._name, trouble or "the disk works again")
        self.trouble = trouble
        if trouble:
            self._on_trouble()

    async def _pause(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._stopping.wait()
        except TimeoutError:
            pass
