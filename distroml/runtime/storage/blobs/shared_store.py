"""The blobs of a run in a shared store, at ``<job>/<run>/files/<node>/<blob>``.

Each node writes only to its own directory, and while the job runs also deletes only there. Stores have no locks, so
this is what stops one node from deleting a blob that another has just decided not to upload again. Readers use any
node's directory.

``<job>/<run>/PROJECT`` names the owning project, for people who find the files after the log is lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import time
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from blake3 import blake3

from distroml.errors import StoreError
from distroml.model import Job, trees
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from distroml.runtime.storage.blobs.local.garbage import Garbage
from distroml.runtime.storage.blobs.wire import Piece
from distroml.runtime.storage.peers.rpc import RpcError
from distroml.runtime.storage.stores.interface import CheckpointStore, MissingFile, StagingStore
from distroml.runtime.storage.stores.opening import Stores
from distroml.runtime.storage.stores.threads import StoreThreads

THREADS = 16
"""Number of threads per store."""
CALLS_AT_ONCE = 8
"""Concurrent calls per upload or read."""
READ_BYTES = 8 * 1024**2
CALL_LIMIT_S = 120.0
SLOWEST_BYTES_PER_S = 1024**2
"""The timeout of a call that moves a whole blob grows by its transfer time at this rate."""

_T = TypeVar("_T")


class RunStores:
    """The ``RunStore`` of each job whose shared store this node uses."""

    def __init__(self, stores: Stores, may_act_outside: Callable[[], bool]) -> None:
        self._may_act_outside = may_act_outside
        self._stores, self._threads = stores, StoreThreads("blobs", THREADS)
        self._runs: dict[str, RunStore] = {}

    def of(self, job: Job) -> RunStore:
        if not self.is_used(job):
            self._runs[job.job_id] = RunStore(
                job, self._stores, self._threads, self._may_act_outside
            )
        return self._runs[job.job_id]

    def is_used(self, job: Job) -> bool:
        return job.job_id in self._runs

    def retain(self, job_ids: Container[str]) -> None:
        self._runs = {job_id: run for job_id, run in self._runs.items() if job_id in job_ids}

    def close(self) -> None:
        self._threads.close()


class RunStore:
    """The blobs of one run in its shared ``checkpointing.store``. Methods raise ``StoreError``."""

    def __init__(
        self, job: Job, stores: Stores, threads: StoreThreads, may_act_outside: Callable[[], bool]
    ) -> None:
        self.may_act_outside = may_act_outside
        """Returns whether any file, even a damaged one, may be deleted; see ``ClusterState.may_act_outside``."""
        self._url, self._stores, self._threads = job.spec.checkpointing.store, stores, threads
        self._directory = f"{job.job_id}/{job.run_id}/files"
        self._owner: tuple[str, bytes] | None = (
            f"{job.job_id}/{job.run_id}/PROJECT",
            f"{job.project}\n".encode(),
        )
        """The path and contents of the ``PROJECT`` file; None once it is written."""
        self.title = f"the store {self._url}"
        self.lock = asyncio.Lock()
        """The lock that serializes this node's uploads and deletions."""
        self.garbage = Garbage()
        self.finished = False
        """Whether the job has finished and nothing is left to collect."""
        self._written: set[str] | None = set() if job.restored else None
        """The paths that this process wrote, if the job was restored; other files may be the lost cluster's."""
        self._deleting: set[str] = set()
        """Paths being deleted, including those of hung calls that have already timed out."""

    async def listing(self) -> dict[str, set[str]]:
        """Return the names of the stored blobs, grouped by the node that wrote them."""
        by_node: dict[str, set[str]] = {}
        for path in await self.call(lambda store: store.list(self._directory)):
            node, _, name = path.removeprefix(f"{self._directory}/").partition("/")
            if trees.is_name(name):
                by_node.setdefault(node, set()).add(name)
        return by_node

    async def sources(self) -> list[StoreSource]:
        return [StoreSource(self, node, names) for node, names in (await self.listing()).items()]

    async def put(self, node: str, blobs: BlobDirectory, sizes: Mapping[str, int]) -> None:
        """Upload these local blobs to this node's directory; they are durable on return."""
        if any(self.path(node, name) in self._deleting for name in sizes):
            raise StoreError(f"A deletion in {self.title} has not completed yet.")
        if self._owner is not None:
            path, content = self._owner
            await self.call(lambda store: store.put_if_absent(path, [content]))
            self._owner = None
        put = partial(_put, blobs, may_replace=self.may_act_outside())
        await _gather_bounded(
            partial(self.call, partial(put, name, size, self.path(node, name)), size)
            for name, size in sizes.items()
        )
        if self._written is not None:
            self._written.update(self.path(node, name) for name in sizes)

    def may_delete(self, path: str) -> bool:
        return self._written is None or path in self._written

    async def delete(self, paths: Iterable[str]) -> None:
        await _gather_bounded(partial(self.call, partial(self._delete, path)) for path in paths)

    def _delete(self, path: str, store: CheckpointStore) -> None:
        self._deleting.add(path)
        try:
            store.delete(path)
            if self._written is not None:
                self._written.discard(path)
        finally:
            self._deleting.discard(path)

    async def remove_unfinished(self) -> None:
        """Delete the partial files of crashed writers. Call only after all writes for the run have stopped."""
        await self.call(lambda store: store.remove_orphans(self._directory, time.time(), 0.0))

    def path(self, node: str, name: str) -> str:
        return f"{self._directory}/{node}/{name}"

    async def call(self, work: Callable[[CheckpointStore], _T], size_bytes: int = 0) -> _T:
        limit_s = CALL_LIMIT_S + size_bytes / SLOWEST_BYTES_PER_S
        try:
            return await self._threads.run(
                self._url, lambda: work(self._stores.of(self._url)), limit_s
            )
        except OSError as error:
            raise StoreError(
                f"A file cannot be copied to or from {self.title}: {error}."
            ) from error


@dataclass(frozen=True)
class StoreSource:
    """One node's directory in a shared store, wrapped as a ``BlobSource``."""

    run: RunStore
    node: str
    names: set[str]
    read_bytes: int = READ_BYTES

    @property
    def title(self) -> str:
        return f"{self.run.title} (directory '{self.node}')"

    async def size(self, name: str) -> int | None:
        return await self._ask(name, lambda store, path: store.size(path))

    async def read(self, pieces: Sequence[Piece]) -> list[bytes | None]:
        return await _gather_bounded(
            partial(self._ask, piece.name, partial(_read, piece)) for piece in pieces
        )

    async def read_range(self, name: str, offset: int, length: int) -> bytes | None:
        return await self._ask(name, partial(_read, Piece(name, offset, length)))

    async def verify_copy(self, name: str) -> None:
        if self.run.may_act_outside():
            await self._ask(name, partial(_drop_if_damaged, name), await self.size(name) or 0)

    async def _ask(
        self, name: str, work: Callable[[CheckpointStore, str], _T], size_bytes: int = 0
    ) -> _T | None:
        if name not in self.names:
            return None
        path = self.run.path(self.node, name)
        try:
            return await self.run.call(lambda store: work(store, path), size_bytes)
        except MissingFile:
            return None
        except StoreError as error:
            raise RpcError(error.detail) from None


def _put(
    blobs: BlobDirectory,
    name: str,
    size_bytes: int,
    path: str,
    store: CheckpointStore,
    *,
    may_replace: bool,
) -> None:
    with contextlib.suppress(MissingFile):
        if store.size(path) == size_bytes:
            return
        if not may_replace:
            raise StoreError(
                f"{path} is incomplete, and is replaced only after 'distroml restore confirm'."
            )
        store.delete(path)  # where there are no hard links, a writer that dies leaves an empty file
    if not isinstance(store, StagingStore):
        store.put_if_absent(path, [_mapped(blobs, name)])
        return
    with store.stage(path, size_bytes) as staged:
        offset = 0
        for chunk in blobs.chunks(name):
            staged.write(offset, chunk)
            offset += len(chunk)
        staged.sync()
        staged.publish()


def _mapped(blobs: BlobDirectory, name: str) -> memoryview:
    """Verify a blob and return it memory-mapped, so that it uses only reclaimable memory."""
    if not sum(map(len, blobs.chunks(name))):
        return memoryview(b"")
    with blobs.path(name).open("rb") as file:
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))


def _read(piece: Piece, store: CheckpointStore, path: str) -> bytes:
    return store.read(path, piece.offset, piece.length)


def _drop_if_damaged(name: str, store: CheckpointStore, path: str) -> None:
    digest = blake3()
    for offset in range(0, store.size(path), READ_BYTES):
        digest.update(store.read(path, offset, READ_BYTES))
    if digest.hexdigest() != name:
        store.delete(path)


async def _gather_bounded(calls: Iterable[Callable[[], Awaitable[_T]]]) -> list[_T]:
    """Run ``CALLS_AT_ONCE`` calls at a time and return their results in order; stop at the first failure."""
    waiting = enumerate(calls)
    results: dict[int, _T] = {}

    async def work() -> None:
        for number, call in waiting:
            results[number] = await call()

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(CALLS_AT_ONCE):
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [results[number] for number in range(len(results))]
