"""Builds, starts and stops the components of a node's dataset service."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from distroml.consensus.state import ClusterState
from distroml.model.commands import AnyCommand
from distroml.model.datasets.dataset import DatasetVersion
from distroml.runtime.control.sockets import data_path, socket_path
from distroml.runtime.datasets.cache.disk_cache import DiskCache
from distroml.runtime.datasets.cache.eviction import NOBODY
from distroml.runtime.datasets.cache.server.handler import RequestHandler
from distroml.runtime.datasets.cache.server.listener import ChunkServer
from distroml.runtime.datasets.cache.server.needs import CachePrioritizer
from distroml.runtime.datasets.cache.server.peers.fetching import Peers
from distroml.runtime.datasets.cache.server.sources import Sources
from distroml.runtime.datasets.cache.server.waiting import BlockingIndexes, Indexes, NodeLoop
from distroml.runtime.datasets.stores.confined import ConfinedStore
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.interface import Supply
from distroml.runtime.datasets.stores.local import LocalStore
from distroml.runtime.datasets.stores.opening import place_of
from distroml.runtime.storage.peers.rpc import Links
from distroml.spec.store_urls import StoreSettings

if TYPE_CHECKING:
    from distroml.runtime.datasets.index import Span

PROPOSE_TIMEOUT_S = 10.0


class ChunkSettings(Struct, frozen=True, kw_only=True):
    """The node settings that the dataset service uses."""

    node: str
    data_dir: Path
    cache_dir: Path
    budget_bytes: int
    stores: StoreSettings = StoreSettings()

    @property
    def chunks_dir(self) -> Path:
        """This node's own cache directory. Nodes on one host may share ``cache_dir``, but each has its own budget."""
        is_own = self.cache_dir == self.data_dir
        return self.cache_dir / ("chunks" if is_own else f"chunks-{self.node}")


class Confined(Struct, frozen=True):
    """The dataset service's settings on a node that isolates jobs from each other."""

    control_path: Path
    """The agent's socket, whose directory is visible inside sandboxes."""
    uids: dict[str, int]
    """The Unix user id of each project."""


class ChunkService:
    """Serves dataset chunks to this node's jobs, to its API and to other nodes.

    Args:
        current: returns whether the state includes everything that was acknowledged before this node started.
        confined: the isolation settings, or None if workers run as the node's user.
    """

    def __init__(
        self,
        settings: ChunkSettings,
        *,
        links: Links,
        state: Callable[[], ClusterState],
        current: Callable[[], bool],
        indexes: Indexes,
        propose: Callable[[AnyCommand, float], Awaitable[object]],
        confined: Confined | None = None,
    ) -> None:
        self._node, self._is_confined = settings.node, confined is not None
        self._loop = NodeLoop()
        blocking = BlockingIndexes(indexes, self._loop)
        self.cache = DiskCache(settings.chunks_dir, settings.budget_bytes)
        self.peers = Peers(settings.node, links, self.cache, state)
        self._needs = CachePrioritizer(settings.node, self.cache, state, blocking.index)
        self.sources = Sources(
            self.cache, self.peers, self._needs, self._loop, settings.stores, state
        )
        uids = confined.uids if confined else None
        handler = RequestHandler(
            self.sources,
            blocking,
            state=state,
            current=current,
            propose=lambda command: self._loop.run(partial(propose, command, PROPOSE_TIMEOUT_S)),
            uids=uids,
        )
        self.server = ChunkServer(
            data_path(confined.control_path if confined else socket_path(settings.data_dir)),
            0o666 if confined else 0o600,
            handler.handle,
        )

    def start(self) -> None:
        """Start serving; call this in the event loop. Raise ``OSError`` if the socket cannot be created."""
        self._loop.open()
        self.server.start()
        self.peers.start()
        threading.Thread(target=self._count, name="chunks-count", daemon=True).start()

    async def stop(self) -> None:
        self.server.stop()
        await self._loop.close()
        await self.peers.stop()

    def supply(self, version: DatasetVersion) -> Supply:
        """Return a chunk source for the node's own reads, such as previews.

        Its ``fetch`` blocks, so it must not be called in the event loop.
        """
        place = place_of(version.url)
        if place.scheme != "file":
            return _ForNode(self.sources, version.url)
        store_type = ConfinedStore if self._is_confined else LocalStore
        return DirectSupply(store_type(place.place, self._node))

    def _count(self) -> None:
        self.cache.count()
        self._needs.refresh(anew=True)


@dataclass(frozen=True)
class _ForNode:
    sources: Sources
    url: str

    def fetch(self, span: Span) -> bytes:
        return self.sources.fetch(self.url, span, NOBODY)
