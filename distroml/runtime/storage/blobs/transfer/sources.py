"""The order in which sources are tried for a missing blob, and the error if none has it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass

from distroml.common.tasks import cancel_all
from distroml.errors import FilesAway, FilesLost, StoreError
from distroml.runtime.storage.blobs.shared_store import RunStore
from distroml.runtime.storage.blobs.transfer.download import BlobSource
from distroml.runtime.storage.blobs.transfer.exchange import BlobExchange
from distroml.runtime.storage.blobs.wire import Piece
from distroml.runtime.storage.peers.download import MAX_PROBLEMS, failover
from distroml.runtime.storage.peers.messages import CHUNK_BYTES
from distroml.runtime.storage.peers.replication import Neighbours
from distroml.runtime.storage.peers.rpc import RpcError

ENOUGH_S = 0.5
"""How long a peer has to respond before it is tried last; its disk may be hung."""


@dataclass(frozen=True)
class Peer:
    """Another node as a ``BlobSource``."""

    node: str
    exchange: BlobExchange
    read_bytes: int = CHUNK_BYTES

    @property
    def title(self) -> str:
        return _title_of(self.node)

    async def size(self, name: str) -> int | None:
        return await self.exchange.holds(self.node, name)

    async def read(self, pieces: Sequence[Piece]) -> list[bytes | None]:
        return await self.exchange.read(self.node, pieces)

    async def read_range(self, name: str, offset: int, length: int) -> bytes | None:
        return (await self.read([Piece(name, offset, length)]))[0]

    async def verify_copy(self, name: str) -> None:
        self.exchange.verify_copy(self.node, name)


@dataclass(frozen=True, kw_only=True)
class Search:
    """A search for the blobs of one tree on peers and, optionally, in a shared store."""

    node: str
    exchange: BlobExchange
    neighbours: Neighbours
    what: str
    """The tree's name in messages."""
    remedy: str
    """Advice for the user if the tree is permanently lost, phrased as a clause."""
    first: str | None = None
    """A peer that is known to have the tree, and is tried first."""
    store: RunStore | None = None

    async def ask(
        self, name: str, take: Callable[[BlobSource], Awaitable[bool]], missing: Callable[[], str]
    ) -> BlobSource:
        """Call ``take`` with each source until it returns True, and return that source.

        Sources that have the blob ``name`` are tried first.

        Args:
            missing: describes what ``take`` still needs, for error messages.

        Raises:
            FilesLost: every possible holder responded, and none had an intact copy.
            FilesAway: some possible holders did not respond.
        """
        expected = () if self.store else sorted(self.neighbours.may_have)
        silent = {_title_of(node): f"Node '{node}' cannot be reached." for node in expected}

        async def attempt(source: BlobSource) -> bool:
            done = await take(source)
            silent.pop(source.title, None)
            return done

        def on_unavailable(source: BlobSource, error: RpcError) -> None:
            silent[source.title] = error.detail

        found = await failover(self._sources(name, silent), attempt, on_unavailable)
        if found is None:
            raise self._failure(missing(), list(silent.values()))
        return found

    async def _sources(self, name: str, silent: dict[str, str]) -> AsyncGenerator[BlobSource]:
        """Yield each source once, the most promising first. A store's failure is recorded in ``silent``."""
        others = [node for node in self.exchange.connected() if node != self.first]
        if self.first is not None:
            yield Peer(self.first, self.exchange)
        async with aclosing(holders(self.exchange, tuple(others), name)) as found:
            async for node in found:
                others.remove(node)
                yield Peer(node, self.exchange)
        if self.store is not None:
            try:
                for source in await self.store.sources():
                    yield source
            except StoreError as error:
                silent[self.store.title] = error.detail
        for node in others:
            yield Peer(node, self.exchange)

    def _failure(self, missing: str, problems: list[str]) -> FilesAway | FilesLost:
        start = f"Node '{self.node}' cannot fetch {self.what}"
        if not self.neighbours.complete:
            return FilesAway(f"{start}: it has just started. Try again shortly.")
        if problems:
            return FilesAway(
                f"{start}: no source that responds has a good copy of {missing}. {' '.join(problems[:MAX_PROBLEMS])} Restore "
                f"the unavailable nodes or stores, or {self.remedy}."
            )
        where = f"on any node or in {self.store.title}" if self.store else "on any node"
        return FilesLost(f"{start}: no good copy of {missing} is left {where}; {self.remedy}.")


async def holders(
    exchange: BlobExchange, peers: Sequence[str], name: str, *, whole: bool = False
) -> AsyncGenerator[str]:
    """Yield the peers that report having a blob within ``ENOUGH_S``, in order of response."""

    async def ask(peer: str) -> str | None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ENOUGH_S):
                return peer if await exchange.has(peer, name, whole=whole) else None
        return None

    pending = {asyncio.create_task(ask(peer)) for peer in peers}
    try:
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for peer in filter(None, (task.result() for task in done)):
                yield peer
    finally:
        await cancel_all(pending)


def _title_of(node: str) -> str:
    return f"node '{node}'"
