"""The blob service of one node, which fetches trees, makes them durable and serves peers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Sequence, Set
from pathlib import Path

from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.errors import FilesAway
from distroml.model import Job
from distroml.model.trees import Tree
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.blobs.collector import Collector
from distroml.runtime.storage.blobs.local.directory import MissingBlob
from distroml.runtime.storage.blobs.local.disk import Disk
from distroml.runtime.storage.blobs.roots import Root, Roots
from distroml.runtime.storage.blobs.shared_store import RunStores
from distroml.runtime.storage.blobs.transfer.exchange import BlobExchange
from distroml.runtime.storage.blobs.transfer.fetching import Fetcher
from distroml.runtime.storage.blobs.transfer.repair import TreeRepair
from distroml.runtime.storage.blobs.wire import Piece
from distroml.runtime.storage.peers import placement
from distroml.runtime.storage.peers.replication import Neighbours, ReplicationResult, place
from distroml.runtime.storage.peers.rpc import Links, RpcError
from distroml.runtime.storage.stores.opening import Stores

_log = logging.getLogger(__name__)


class Blobs:
    """A node's blob service: stores, fetches, replicates and garbage-collects trees of blobs.

    Args:
        voters: the cluster's voters. Every node has links to them; learners have none to each other.
        directory: the blob directory inside this node's ``local`` store.
        confirm: waits until ``state`` includes everything acknowledged before the call, and raises if that cannot be
            confirmed.
    """

    def __init__(
        self,
        *,
        node: str,
        voters: Set[str],
        directory: Path,
        links: Links,
        stores: Stores,
        state: Callable[[], ClusterState],
        neighbours: Callable[[], Neighbours],
        leads: Callable[[], bool],
        confirm: Callable[[], Awaitable[object]],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.node, self.voters, self._neighbours = node, voters, neighbours
        self._state, self._monotonic = state, monotonic
        self._roots, self._stores = Roots(node), RunStores(stores, lambda: state().may_act_outside)
        self.disk = Disk(node, directory)
        self.exchange = BlobExchange(links)
        self.fetcher = Fetcher(self.disk, self.exchange, self._stores, neighbours)
        self.upkeep = TreeRepair(
            node,
            voters,
            own=self,
            exchange=self.exchange,
            state=state,
            leads=leads,
            monotonic=monotonic,
        )
        self.collector = Collector(
            self.disk,
            self._roots,
            stores=self._stores,
            fetcher=self.fetcher,
            state=state,
            leads=leads,
            confirm=confirm,
            monotonic=monotonic,
        )

    def start(self) -> None:
        """Start serving peers, repairing copies and collecting garbage."""
        self.exchange.start(self)
        self.upkeep.start()
        self.collector.start()

    async def stop(self) -> None:
        """Cancel all transfers and background work. Requesters are expected to retry."""
        await asyncio.gather(self.upkeep.stop(), self.collector.stop())
        await self.exchange.stop()
        self._stores.close()
        self.disk.close()

    def on_applied(self, job_id: str | None) -> None:
        """Update the garbage collection roots after a log entry about ``job_id`` was applied."""
        self._roots.note_freed(self._state().leftovers)
        if job := self._state().jobs.get(job_id or ""):
            self._roots.note(job)

    def lease(self, tree: str) -> None:
        """Protect a tree's local blobs from collection while a job is yet to reference it."""
        self._roots.lease(tree, self._monotonic())

    async def read_tree(self, tree: str, job: Job) -> Tree:
        """Fetch a job's tree without its blobs. Raises the same errors as ``bring``."""
        return await self.fetcher.tree(tree, self.fetcher.search(tree, job))

    async def bring(
        self, tree: str, job: Job | None, only: str | None = None, *, without: Collection[str] = ()
    ) -> Tree:
        """Fetch a tree and its blobs to this node, and return the tree.

        Blobs that are already present are not verified here; their readers do that.

        Args:
            only: fetch just the blob of this path.
            without: paths whose blobs are skipped.

        Raises:
            FilesLost: no intact copy of some blob remains.
            FilesAway: a copy may exist on a node or store that is currently unavailable.
            StoreError: this node's disk failed.
        """
        try:
            return await self.fetcher.whole(tree, self.fetcher.search(tree, job), only, without)
        except FilesAway:
            if (voter := await self._through_voter(tree)) is None:
                raise
        return await self.fetcher.whole(tree, self.fetcher.search(tree, job, voter), only, without)

    async def spread(self, tree: str, job: Job) -> str:
        """Copy a tree of a job's working directory to peers or its shared store, so that it can be committed.

        Too few copies are accepted, logged and repaired later. Returns the reason if copies were wanted and no peer
        stored one, and "" otherwise. Raises the same errors as ``bring``, and ``StoreError`` if a shared store fails.
        """
        self.lease(tree)
        contents = await self.bring(tree, job)
        if roots.is_shared(job):
            await self._put_in_store(tree, contents, job)
        elif (placed := await self.replicate(roots.folder_root(tree, job), job)).lacking:
            _log.warning("job %s: what its script wrote %s", job.job_id, placed.shortfall)
            return "" if placed.held else placed.why
        return ""

    async def replicate(self, root: Root, job: Job | None) -> ReplicationResult:
        """Fsync a locally complete tree and copy it to as many of the required peers as possible."""

        async def ask(node: str) -> None:
            try:
                await self.exchange.keep(node, root.tree, self.node)
            except RpcError:  # the peer may have found a damaged blob, which was then deleted here
                await self.bring(root.tree, job)
                raise

        await self.disk.run(self.disk.blobs.sync)
        return await place(
            root.key,
            writer=self.node,
            copies=lambda: self._replica_targets().copies(root.replicas),
            neighbours=self._replica_targets,
            connected=self.exchange.connected,
            ask=ask,
        )

    def _replica_targets(self) -> Neighbours:
        """Return the peers that can store copies, falling back to draining or unregistered voters."""
        near = self._neighbours()
        return replace(
            near,
            others=near.others or frozenset(self.exchange.connected()).intersection(self.voters),
        )

    async def _through_voter(self, tree: str) -> str | None:
        """Have a voter fetch a tree on behalf of this learner; return that voter, or None.

        Learners have no links to each other, so a tree held only by learners must pass through a voter.
        """
        if self.node not in self.voters:
            for voter in placement.order(tree, self.exchange.connected()):
                with contextlib.suppress(RpcError):
                    await self.exchange.keep(voter, tree, None)
                    return voter
        return None

    async def _put_in_store(self, name: str, tree: Tree, job: Job) -> None:
        run, disk = self._stores.of(job), self.disk
        size_bytes = await disk.run(disk.blobs.size, name)
        remaining = tree.blobs | {name: size_bytes or 0}
        async with run.lock:
            run.garbage.mark_needed(run.path(self.node, blob) for blob in remaining)
            # Committed blobs are already in the store. Recheck after each upload, since the commit
            # may have been superseded.
            while new := remaining.keys() - await disk.blobs_of(self._committed(job)):
                sizes = {blob: remaining.pop(blob) for blob in new}
                try:
                    await run.put(self.node, disk.blobs, sizes)
                except MissingBlob:
                    await self.bring(name, job)
                    await run.put(self.node, disk.blobs, sizes)

    def _committed(self, job: Job) -> tuple[str, ...]:
        if job.restored:
            return ()  # the lost cluster may have deleted them from the store
        return roots.folder_of(self._state().jobs.get(job.job_id, job))

    # --- request handlers ---

    async def holds(self, name: str, *, whole: bool) -> int | None:
        disk = self.disk
        if whole:
            tree = await disk.tree(name)
            if tree is None:
                return None
            if await disk.run(disk.blobs.missing, tree.blobs):
                return None
        return await disk.run(disk.blobs.size, name)

    async def parts(self, pieces: Sequence[Piece]) -> list[bytes | None]:
        self.disk.garbage.prolong((piece.name for piece in pieces), self._monotonic())
        read = self.disk.blobs.read_part
        return await self.disk.run(
            lambda: [read(piece.name, piece.offset, piece.length) for piece in pieces]
        )

    async def keep(self, tree: str, source: str | None) -> None:
        self.lease(tree)
        await self.fetcher.whole(tree, self.fetcher.search(tree, first=source))
        self._roots.note_arrived(tree)
        await self.disk.run(self.disk.blobs.sync)

    async def verify_copy(self, name: str) -> None:
        await self.disk.run(self.disk.blobs.verify, name)
