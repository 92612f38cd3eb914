"""Fetches trees and their blobs from whichever source has them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import aclosing
from weakref import WeakValueDictionary

from distroml.model import Job, trees
from distroml.model.trees import Tree
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.blobs.local.disk import Disk
from distroml.runtime.storage.blobs.shared_store import RunStores
from distroml.runtime.storage.blobs.transfer.download import BlobSource, Transfer
from distroml.runtime.storage.blobs.transfer.exchange import BlobExchange
from distroml.runtime.storage.blobs.transfer.sources import Search
from distroml.runtime.storage.peers.replication import Neighbours


class Fetcher:
    """Downloads trees and blobs to this node from peers and shared stores.

    Methods raise ``FilesLost`` and ``FilesAway`` like ``Search.ask``, and ``StoreError`` if the local disk fails.
    """

    def __init__(
        self,
        disk: Disk,
        exchange: BlobExchange,
        stores: RunStores,
        neighbours: Callable[[], Neighbours],
    ) -> None:
        self._disk, self._exchange = disk, exchange
        self._stores, self._neighbours = stores, neighbours
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def search(self, tree: str, job: Job | None = None, first: str | None = None) -> Search:
        """Create the ``Search`` that says where to look for a tree and what to report if it is not found."""
        what, remedy, store = f"the tree {tree[:12]}", "send it again", None
        if job is not None and tree == job.spec.code:
            what, remedy = "the job's code", "submit the job again, which sends the code again"
        elif job is not None:
            what = "the files that the script wrote"
            remedy = "run the job again, with more checkpointing.replicas or a shared checkpointing.store"
            if roots.is_shared(job):
                remedy, store = "run the job again", self._stores.of(job)
        return Search(
            node=self._disk.node,
            exchange=self._exchange,
            neighbours=self._neighbours(),
            what=what,
            remedy=remedy,
            first=first,
            store=store,
        )

    async def whole(
        self, name: str, search: Search, only: str | None = None, without: Collection[str] = ()
    ) -> Tree:
        """Fetch a tree and its missing blobs, protect them from garbage collection, and return the tree.

        ``only`` restricts the blobs to one path, and ``without`` excludes paths. Local blobs are not verified again.
        """
        # Serialize fetches of one tree, so that later callers find it already downloaded.
        async with self._turns.setdefault(name, asyncio.Lock()):
            tree = await self.tree(name, search)
            own = {name: await self._disk.run(self._disk.blobs.size, name) or 0}
            wanted = (
                trees.tree_of(entry for entry in tree.entries if entry.path == only)
                if only
                else tree
            )
            wanted = wanted.without(without)
            if missing := await self._disk.claim(own | wanted.blobs):
                await self.blobs(tree, missing, search)
            return tree

    async def tree(self, name: str, search: Search) -> Tree:
        """Return a tree, fetching it if necessary, without fetching its blobs."""

        async def take(source: BlobSource) -> bool:
            size_bytes = await source.size(name)
            if size_bytes is None or size_bytes > trees.MAX_TREE_BYTES:
                return False
            async with aclosing(Transfer(self._disk, {name: size_bytes})) as transfer:
                return await transfer.take_from(source)

        if (tree := await self._disk.tree(name)) is not None:
            return tree
        await search.ask(name, take, lambda: "the list of files")
        return await self._disk.run(self._disk.blobs.read_tree, name)

    async def blobs(self, tree: Tree, sizes: Mapping[str, int], search: Search) -> None:
        """Fetch the blobs of ``tree`` that are listed in ``sizes``."""
        async with aclosing(Transfer(self._disk, sizes)) as transfer:
            await search.ask(
                next(iter(sizes)), transfer.take_from, lambda: _paths(tree, transfer.missing)
            )


def _paths(tree: Tree, missing: Mapping[str, int]) -> str:
    paths = [entry.path for entry in tree.entries if entry.blob in missing]
    if not paths:
        return "the list of files"
    return repr(paths[0]) + (f" and {len(paths) - 1:,} more" if len(paths) > 1 else "")
