"""Describes, verifies, exports and surveys checkpoint files for the API.

This implements ``http.services.CheckpointFiles``. I/O runs in threads, with limited concurrency.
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
"""The limit on concurrent verifications, exports and surveys. Each can saturate the store."""
DESCRIBE_THREADS = 4
DESCRIBE_TIMEOUT_S = 5.0
"""The timeout for reading a manifest, shorter than a client's wait for the first byte."""

_T = TypeVar("_T")


class CheckpointFiles:
    """The API's access to checkpoint files in this node's stores.

    Args:
        spool: the directory for temporary export files.
        gatherer: repairs files in the ``local`` store from other nodes. None disables repair.
    """

    def __init__(
        self, stores: Stores, spool: Path, gatherer: CheckpointGatherer | None = None
    ) -> None:
        self._stores, self._spool, self._gatherer = stores, spool, gatherer
        self._readers = ThreadPoolExecutor(DESCRIBE_THREADS, thread_name_prefix="manifest")
        self._workers = ThreadPoolExecutor(MAX_AT_ONCE, thread_name_prefix="checkpoint-files")
        self._busy = 0

    def close(self) -> None:
        """Shut down the thread pools without waiting. Running work stops when the process exits."""
        self._readers.shutdown(wait=False, cancel_futures=True)
        self._workers.shutdown(wait=False, cancel_futures=True)

    async def describe(self, checkpoint: Checkpoint) -> Manifest:
        """Read and verify a checkpoint's manifest, repairing it from another node if it is corrupt.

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
        """Verify every byte of a checkpoint, and return the result for each file.

        Corrupt files in the ``local`` store are repaired from other nodes if possible, and verified again. ``others``
        are the job's other checkpoints, whose files this one may refer to.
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
        """Fetch valid copies of the ``broken`` files from other nodes. Return whether that succeeded."""
        gatherer = self._gatherer
        if gatherer is None or checkpoint.store != LOCAL:
            return False
        needed = [
            checkpoint,
            *(other for other in others if other.directory in checkpoint.refers_to),
        ]
        return all([await gatherer.mend(target, broken) for target in needed])

    async def survey(self, store: str, *, thorough: bool) -> Survey:
        """Scan a store for the checkpoints that it contains. See ``inspection.survey``."""
        opened = self._stores.of(store)
        return await self._bounded(
            lambda stopped: survey(opened, store, thorough=thorough, stopped=stopped)
        )

    @asynccontextmanager
    async def export(
        self, checkpoint: Checkpoint, *, everything: bool, values: bool = False
    ) -> AsyncIterator[Path]:
        """Export a checkpoint to one verified safetensors file, and yield its path.

        The file is deleted when the context exits. See ``write_plain`` for the options.
        """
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
        """Run ``work`` in a thread, or raise TooManyRequests if ``MAX_AT_ONCE`` are running.

        ``work`` receives a function that returns True once the caller has been cancelled.
        """
        stop = threading.Event()
        with self._concurrency_slot():
            future = asyncio.get_running_loop().run_in_executor(self._workers, work, stop.is_set)
            try:
                return await asyncio.shield(future)
            except asyncio.CancelledError:
                stop.set()
                await asyncio.wait([future])
                raise

    @contextmanager
    def _concurrency_slot(self) -> Iterator[None]:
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
