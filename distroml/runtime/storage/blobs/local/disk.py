"""Async access to this node's blobs, with blocking work done in a small thread pool."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar, TypeVarTuple

from distroml.errors import InvalidTree, StoreError
from distroml.model.trees import Tree
from distroml.runtime.storage.blobs.local.directory import BlobDirectory, MissingBlob
from distroml.runtime.storage.blobs.local.garbage import Garbage

THREADS = 4
"""Number of I/O threads. They have normal priority because submissions and recoveries wait for them."""

_T = TypeVar("_T")
_Arguments = TypeVarTuple("_Arguments")


class Disk:
    """This node's blob directory, together with its I/O threads and garbage collection state."""

    def __init__(self, node: str, root: Path) -> None:
        self.node = node
        self.blobs = BlobDirectory(root)
        self.garbage = Garbage()
        self._threads = ThreadPoolExecutor(THREADS, "blobs")

    def close(self) -> None:
        """Shut down the thread pool without waiting for running work."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def run(self, work: Callable[[*_Arguments], _T], *arguments: *_Arguments) -> _T:
        """Run ``work`` in a thread.

        Raises:
            StoreError: the disk failed.
        """
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)
        except OSError as error:
            raise StoreError(
                f"Node '{self.node}' cannot keep files in {self.blobs.root}: {error.strerror or error}. Free disk space on "
                "that disk, or repair it."
            ) from error

    async def claim(self, sizes: Mapping[str, int]) -> dict[str, int]:
        """Protect the blobs of a leased or referenced tree from garbage collection; return the missing ones.

        Only blobs whose grace period has started are claimed on disk. No other blob can be deleted before a scan sees
        the tree.
        """
        if endangered := {name: size for name, size in sizes.items() if name in self.garbage}:
            await self.run(self.blobs.claim, endangered)
        return await self.run(self.blobs.missing, sizes)

    async def tree(self, name: str) -> Tree | None:
        """Read a tree, or return None if it is missing. Raises ``InvalidTree`` if the blob is not a tree."""
        try:
            return await self.run(self.blobs.read_tree, name)
        except MissingBlob:
            return None

    async def blobs_of(self, trees: Iterable[str]) -> set[str]:
        """Return the names in ``trees`` plus the blobs of those trees that are on this node."""
        names = set(trees)
        for name in tuple(names):
            with contextlib.suppress(InvalidTree):  # a file's hash was submitted as a code tree
                if (tree := await self.tree(name)) is not None:
                    names.update(tree.blobs)
        return names
