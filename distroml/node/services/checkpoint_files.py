"""What the API does with the files of checkpoints: show, verify, export, survey. I/O in threads, few at once.

Implements ``http.services.CheckpointFiles`` over this node's stores.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import TypeVar

from distroml.errors import CorruptCheckpoint, StoreError, TooManyRequests, Unavailable
from distroml.model import Checkpoint
from distroml.runtime.checkpoint.export import write_plain
from distroml.runtime.checkpoint.format.manifest import Manifest
from distroml.runtime.checkpoint.inspection import FileCheck, Stop, Survey, survey, verify
from distroml.runtime.checkpoint.reader import read_manifest
from distroml.runtime.checkpoint.replicas.gathering import CheckpointGatherer
from distroml.runtime.storage.stores.opening import LOCAL, Stores

MAX_AT_ONCE = 2
"""Verifications, exports and surveys that run at a time. Each reads as fast as the store allows."""
DESCRIBE_THREADS = 4
DESCRIBE_TIMEOUT_S = 5.0
"""How long a manifest may take to be read; less than a client waits for the first byte."""

_T = TypeVar("_T")


class CheckpointFiles:
    """The files of checkpoints, through one node's stores.

    Args:
        spool: directory for exports under way; what an earlier process left there is removed.
        gatherer: replaces broken files in this node's ``local`` store with another node's copy;
            None: there is no other node.
    """

    def __init__(
        self, stores: Stores, spool: Path, gatherer: CheckpointGatherer | None = None
    ) -> None:
        self._stores, self._spool, self._gatherer = stores, spool, gatherer
        self._readers = ThreadPoolExecutor(DESCRIBE_THREADS, thread_name_prefix="manifest")
        self._workers = ThreadPoolExecutor(MAX_AT_ONCE, thread_name_prefix="checkpoint-files")
        self._busy = 0

    def close(self) -> None:
        """Wait for nothing; work under way ends with the process."""
        self._readers.shutdown(wait=False, cancel_futures=True)
        self._workers.shutdown(wait=False, cancel_futures=True)

    async def describe(self, checkpoint: Checkpoint) -> Manifest:
        """The verified manifest.

        Raises:
            CorruptCheckpoint, StoreError: see ``read_manifest``.
            Unavailable: the store did not respond in time.
        """
        work = partial(read_manifest, self._stores.of(checkpoint.store), checkpoint)
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(DESCRIBE_TIMEOUT_S):
                try:
                    return await loop.run_in_executor(self._readers, work)
                except CorruptCheckpoint:
                    if not await self._repair(checkpoint, (), ()):
                        raise
                return await loop.run_in_executor(self._readers, work)
        except TimeoutError:
            raise Unavailable(
                f"The checkpoint store did not respond within {DESCRIBE_TIMEOUT_S:g} s."
            ) from None

    async def verify(
        self, checkpoint: Checkpoint, others: Collection[Checkpoint]
    ) -> list[FileCheck]:
        """Verify every byte of a checkpoint; see ``inspection.verify``.

        Broken files are first repaired from other nodes, if those keep copies.
        """
        store = self._stores.of(checkpoint.store)

        def work(stopped: Callable[[], bool]) -> list[FileCheck]:
            return verify(store, checkpoint, others, stopped)

        checks = await self._bounded(work)
        broken = [check.path for check in checks if check.problem]
        if broken and await self._repair(checkpoint, others, broken):
            checks = await self._bounded(work)
        return checks

    async def _repair(
        self, checkpoint: Checkpoint, others: Collection[Checkpoint], broken: Collection[str]
    ) -> bool:
        """Fetch good copies of the ``broken`` files from other nodes. Returns whether all are good now."""
        gatherer = self._gatherer
        if gatherer is None or checkpoint.store != LOCAL:
            return False
        needed = [checkpoint, *(one for one in others if one.directory in checkpoint.refers_to)]
        return all([await gatherer.mend(one, broken) for one in needed])

    async def survey(self, store: str, *, thorough: bool) -> Survey:
        """What a store has; see ``inspection.survey``."""
        opened = self._stores.of(store)
        return await self._bounded(
            lambda stopped: survey(opened, store, thorough=thorough, stopped=stopped)
        )

    @asynccontextmanager
    async def export(
        self, checkpoint: Checkpoint, *, everything: bool, values: bool = False
    ) -> AsyncIterator[Path]:
        """One verified safetensors file, which exists until the context exits; see
        ``export``."""
        store = self._stores.of(checkpoint.store)
        target = self._spool / f"{secrets.token_hex(8)}.safetensors"

        def write(stopped: Callable[[], bool]) -> None:
            def check_stopped() -> None:
                if stopped():
                    raise Stop

            try:
                self._spool.mkdir(parents=True, exist_ok=True)
                write_plain(
                    store,
                    checkpoint,
                    target,
                    everything=everything,
                    values=values,
                    checkpoint_time=check_stopped,
                )
            except OSError as error:
                raise StoreError(
                    f"The export cannot be written to {self._spool} of this node: "
                    f"{error.strerror or error}."
                ) from error

        try:
            try:
                await self._bounded(write)
            except CorruptCheckpoint as error:
                broken = error.extra.get("path")
                if not await self._repair(checkpoint, (), [str(broken)]):
                    raise
                target.unlink(missing_ok=True)
                await self._bounded(write)
            yield target
        finally:
            target.unlink(missing_ok=True)

    def remove_leftovers(self) -> None:
        """Remove the export files that a dead process left behind."""
        for file in self._spool.glob("*.safetensors"):
            file.unlink(missing_ok=True)

    async def _bounded(self, work: Callable[[Callable[[], bool]], _T]) -> _T:
        """``work`` in a thread; it is told to stop when its caller is cancelled."""
        stop = threading.Event()
        with self._place():
            doing = asyncio.get_running_loop().run_in_executor(self._workers, work, stop.is_set)
            try:
                return await asyncio.shield(doing)
            except asyncio.CancelledError:
                stop.set()
                await asyncio.wait([doing])
                raise

    @contextmanager
    def _place(self) -> Iterator[None]:
        if self._busy >= MAX_AT_ONCE:
            raise TooManyRequests(
                f"This node already reads {MAX_AT_ONCE} checkpoints, which is its limit; "
                "try again later or at another node."
            )
        self._busy += 1
        try:
            yield
        finally:
            self._busy -= 1
