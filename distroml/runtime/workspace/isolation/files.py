"""Copies code and preserved files between the node's blobs and an isolated run's directory.

All projects share the node's content-addressed blobs. A job must therefore supply the contents of every blob that it
commits and does not already own, so that knowing a hash grants no access.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Collection
from functools import partial
from weakref import WeakValueDictionary

from distroml.common.host.isolation.user_directory import UserDirectory
from distroml.errors import InvalidTree
from distroml.model import Job, trees
from distroml.runtime.storage.blobs.local.directory import CHUNK_BYTES, BlobDirectory, MissingBlob
from distroml.runtime.storage.blobs.local.garbage import SUPERSEDED_GRACE_S
from distroml.runtime.storage.stores.threads import StoreThreads
from distroml.runtime.workspace.isolation.checkpoints import COPY_LIMIT_S, THREADS
from distroml.runtime.workspace.isolation.sandboxes import BLOBS, Sandboxes


class FileHandover:
    """Copies trees of blobs between the node and an isolated run's directory.

    Methods are idempotent and raise ``DistroMLError`` or ``OSError``.
    """

    def __init__(self, sandboxes: Sandboxes, blobs: BlobDirectory) -> None:
        self._sandboxes, self._blobs = sandboxes, blobs
        self._threads = StoreThreads("handover", THREADS)
        self._giving: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def give(self, job: Job, tree: str, without: Collection[str] = ()) -> None:
        """Copy a job's tree from this node's blobs into the run's directory, skipping the paths in ``without``."""
        async with self._giving.setdefault(job.run_id, asyncio.Lock()):
            await self._threads.run(
                job.project, partial(self._give, job, tree, without), COPY_LIMIT_S
            )

    async def take(self, job: Job, names: Collection[str]) -> None:
        """Verify the trees that a worker wants to commit, and copy them and their files into the node's blobs."""
        await self._threads.run(job.project, partial(self._take, job, names), COPY_LIMIT_S)

    def clear(self, run_id: str) -> None:
        """Delete a finished run's files outside its run directory. Blocks."""
        self._sandboxes.clear(run_id)

    def _give(self, job: Job, tree: str, without: Collection[str]) -> None:
        run, blobs = self._sandboxes.directory_of(job), self._blobs
        with contextlib.suppress(MissingBlob):  # it was damaged; the worker asks again
            sizes = blobs.read_tree(tree).without(without).blobs | {tree: blobs.size(tree) or 0}
            for name, size_bytes in sizes.items():
                if not run.has(f"{BLOBS}/{name}", size_bytes):
                    run.write(f"{BLOBS}/{name}", blobs.chunks(name))

    def _take(self, job: Job, names: Collection[str]) -> None:
        run, own = self._sandboxes.directory_of(job), self._own_blobs(job)
        for tree in names:
            with run.open(f"{BLOBS}/{tree}") as file:
                data = file.read(trees.MAX_TREE_BYTES)
            _check_name(trees.name_of(data), tree)
            sizes = trees.decode(data).blobs
            lost = self._blobs.claim({name: sizes[name] for name in own & sizes.keys()})
            for name, size_bytes in sizes.items():
                if name not in own or (name in lost and run.has(f"{BLOBS}/{name}", size_bytes)):
                    self._take_blob(run, name, size_bytes)
            own |= {self._blobs.put_bytes(data), *sizes}
        _prune(run, own)

    def _take_blob(self, run: UserDirectory, name: str, size_bytes: int) -> None:
        with run.open(f"{BLOBS}/{name}") as file, contextlib.closing(self._blobs.new()) as blob:
            while chunk := file.read(min(CHUNK_BYTES, size_bytes - blob.size_bytes)):
                blob.write(chunk)
            if blob.name != name:
                run.remove(f"{BLOBS}/{name}")  # so that the worker makes it again
            _check_name(blob.name, name)
            self._blobs.publish(blob)

    def _own_blobs(self, job: Job) -> set[str]:
        """Return the blobs of the job's code and committed trees, for those trees that are on this node."""
        own: set[str] = set()
        for tree in filter(None, (job.spec.code, *(job.folder.trees if job.folder else ()))):
            with contextlib.suppress(MissingBlob):
                own |= {tree, *self._blobs.read_tree(tree).blobs}
        return own


def _check_name(actual: str, expected: str) -> None:
    if actual != expected:
        raise InvalidTree(f"The job's copy of blob {expected} has other contents.")


def _prune(run: UserDirectory, needed: set[str]) -> None:
    for name in set(run.names(BLOBS)) - needed:
        status = run.stat(f"{BLOBS}/{name}")
        if status is not None and time.time() - status.st_mtime > SUPERSEDED_GRACE_S:
            run.remove(f"{BLOBS}/{name}")
