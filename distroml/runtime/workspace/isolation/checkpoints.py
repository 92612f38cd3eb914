"""Copies checkpoint shards from an isolated run's directory to its store, and checkpoints in the other direction.

An isolated worker therefore needs no store credentials, and receives only what its job may read.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
from collections.abc import Callable, Iterator
from functools import partial
from typing import BinaryIO
from weakref import WeakValueDictionary

from distroml.common.host.isolation.user_directory import UserDirectory
from distroml.errors import StoreError
from distroml.model import Checkpoint, Job
from distroml.runtime.checkpoint.format.manifest import checkpoints_directory
from distroml.runtime.checkpoint.reader import read_manifest
from distroml.runtime.checkpoint.replicas.gathering import manifest_file, shard_files
from distroml.runtime.checkpoint.replicas.wire import File
from distroml.runtime.checkpoint.writer import MAX_ATTEMPTS, RETRY
from distroml.runtime.control.messages import NeedCheckpoint
from distroml.runtime.storage.stores.interface import (
    READ_BYTES,
    CheckpointStore,
    MissingFile,
    StagingStore,
    exists,
)
from distroml.runtime.storage.stores.opening import Stores
from distroml.runtime.storage.stores.threads import StoreThreads
from distroml.runtime.workspace.isolation.sandboxes import STORE, Sandboxes

THREADS = 4
"""Number of copy threads per project and store. Separate pools keep projects from blocking each other."""
COPY_LIMIT_S = 3600.0


class CheckpointHandover:
    """Copies checkpoint files between an isolated run's directory and its store.

    Methods are idempotent and raise ``StoreError``.

    Args:
        stores: the node's stores, with ``local`` referring to this node's own directory.
    """

    def __init__(self, sandboxes: Sandboxes, stores: Stores) -> None:
        self._sandboxes, self._stores = sandboxes, stores
        self._threads = StoreThreads("handover", THREADS)
        self._giving: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def take(self, job: Job, shard: File) -> None:
        """Make a shard that a worker has written durable in the job's store."""
        copy = partial(
            self._run, job, job.spec.checkpointing.store, partial(self._take, job, shard)
        )
        for attempt in range(1, MAX_ATTEMPTS):
            with contextlib.suppress(StoreError):
                await copy()
                return
            await asyncio.sleep(RETRY.pause_s(attempt))
        await copy()

    async def give(self, job: Job, need: NeedCheckpoint) -> None:
        """Copy a checkpoint into the run's directory, where the job's workers read and verify it."""
        async with self._giving.setdefault(job.run_id, asyncio.Lock()):  # all ranks ask at once
            await self._run(job, need.checkpoint.store, partial(_give, need))

    def _take(self, job: Job, shard: File, run: UserDirectory, store: CheckpointStore) -> None:
        _prune(job, run)
        if exists(store, shard.path):  # from an earlier try; the commit compares its header
            return
        size_bytes = shard.size_bytes or 0
        with run.open(f"{STORE}/{shard.path}") as file:
            if isinstance(store, StagingStore):
                with store.stage(shard.path, size_bytes) as staged:
                    for number, chunk in enumerate(_exactly(file, size_bytes)):
                        staged.write(number * READ_BYTES, chunk)
                    staged.sync()
                    staged.publish()
                return
            # Map a private copy: if the user truncated a mapped file, SIGBUS would kill the node.
            with self._sandboxes.scratch_file() as copy:
                copy.writelines(_exactly(file, size_bytes))
                copy.flush()
                mapped = mmap.mmap(copy.fileno(), 0, access=mmap.ACCESS_READ)
                store.put_if_absent(shard.path, [memoryview(mapped)])

    async def _run(
        self, job: Job, store: str, work: Callable[[UserDirectory, CheckpointStore], None]
    ) -> None:
        run = self._sandboxes.directory_of(job)
        try:
            await self._threads.run(
                f"{store} of project '{job.project}'",
                lambda: work(run, self._stores.of(store)),
                COPY_LIMIT_S,
            )
        except OSError as error:
            raise StoreError(
                f"A checkpoint cannot be copied between the job's directory and its store: {error}."
            ) from error


def _exactly(file: BinaryIO, size_bytes: int) -> Iterator[bytes]:
    for offset in range(0, size_bytes, READ_BYTES):
        wanted = min(READ_BYTES, size_bytes - offset)
        if len(chunk := file.read(wanted)) < wanted:
            raise StoreError(f"The shard has fewer than the {size_bytes} bytes that were reported.")
        yield chunk


def _give(need: NeedCheckpoint, run: UserDirectory, store: CheckpointStore) -> None:
    manifest = read_manifest(store, need.checkpoint)
    shards = [] if need.manifest_only else shard_files(need.checkpoint, manifest)
    for file in (manifest_file(need.checkpoint), *shards):
        path = f"{STORE}/{file.path}"
        if need.mend or file.size_bytes is None or not run.has(path, file.size_bytes):
            with contextlib.suppress(MissingFile):  # the worker's reader reports the missing file
                offsets = range(0, store.size(file.path), READ_BYTES)
                run.write(path, (store.read(file.path, at, READ_BYTES) for at in offsets))


def _prune(job: Job, run: UserDirectory) -> None:
    """Delete the run's local checkpoint copies that are older than the newest checkpoint and no longer needed."""
    newest = job.newest_checkpoint()
    if newest is None:
        return
    source: Checkpoint | None = job.source_of(job.generation) if job.generation else None
    needed = {*newest.refers_to, *((source.directory, *source.refers_to) if source else ())}
    parent = checkpoints_directory(job.job_id, job.run_id)
    for name in run.names(f"{STORE}/{parent}"):
        step = name.rpartition("_")[2]
        if step.isdecimal() and int(step) < newest.step and f"{parent}/{name}" not in needed:
            with contextlib.suppress(OSError):  # the next shard tries again
                run.remove(f"{STORE}/{parent}/{name}")
