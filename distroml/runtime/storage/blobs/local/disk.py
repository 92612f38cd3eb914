"""This node's blobs as the event loop uses them: blocking work in a few threads."""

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
"""Of normal priority, unlike those of checkpoints: a submit or a recovery waits for them."""

_T = TypeVar("_T")
_Arguments = TypeVarTuple("_Arguments")


class Disk:
    """The directory, and which of its blobs the collector has found unneeded."""

    def __init__(self, node: str, root: Path) -> None:
        self.node = node
        self.blobs = BlobDirectory(root)
        self.garbage = Garbage()
        self._threads = ThreadPoolExecutor(THREADS, "blobs")

    def close(self) -> None:
        """Work under way ends with the process."""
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
        """Claim the blobs of a tree that is leased or named by a job, and return those that are
        missing.

        Only those whose grace has begun need a claim on the disk: no other is deleted before a scan that sees the tree.
        """
        if endangered := {name: size for name, size in sizes.items() if name in self.garbage}:
            await self.run(self.blobs.claim, endangered)
        return await self.run(self.blobs.missing, sizes)

    async def tree(self, name: str) -> Tree | None:
        """Read a tree; None if it is not here. Raises ``InvalidTree`` for a blob that is something
        else."""
        try:
            return await self.run(self.blobs.read_tree, name)
        except MissingBlob:
            return None

    async def blobs_of(self, trees: Iterable[str]) -> set[str]:
        """These trees, plus the blobs of those that are on this node."""
        found = set(trees)
        for name in tuple(found):
            with contextlib.suppress(InvalidTree):  # somebody submitted the name of a file as code
                if (tree := await self.tree(name)) is not None:
                    found.update(tree.blobs)
        return found
