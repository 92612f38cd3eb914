"""Requests and replies about blobs; timeouts and limits are those of checkpoints."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol
from weakref import WeakValueDictionary

from msgspec import Struct

from distroml.consensus.transport.frames import Channel
from distroml.runtime.storage.blobs import wire
from distroml.runtime.storage.blobs.wire import (
    Have,
    Holds,
    Keep,
    Parts,
    Piece,
    Read,
    Request,
    VerifyCopy,
)
from distroml.runtime.storage.peers.messages import Kept
from distroml.runtime.storage.peers.rpc import NO_REPLY, Links, RpcChannel, RpcError

READS_PER_PEER = 8
"""Concurrent reads per peer, which limits the blob data queued ahead of a report on the link."""


class RequestHandler(Protocol):
    """Serves the requests of peers. Exceptions are sent back to them."""

    async def holds(self, name: str, *, whole: bool) -> int | None: ...
    async def parts(self, pieces: Sequence[Piece]) -> list[bytes | None]: ...
    async def keep(self, tree: str, source: str | None) -> None: ...
    async def verify_copy(self, name: str) -> None: ...


class BlobExchange(RpcChannel[Request, RequestHandler]):
    """The RPC endpoint through which a node queries and transfers blobs. Requests may raise ``RpcError``."""

    _channel, _fetching = Channel.BLOBS, Keep

    def __init__(self, links: Links) -> None:
        super().__init__(links)
        self._reads: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def holds(self, peer: str, name: str, *, whole: bool = False) -> int | None:
        """Return the size of a blob on a peer, or None if it is missing.

        With ``whole``, the blob is a tree, and counts as missing unless the peer also has all of its blobs.
        """
        return (await self._ask(peer, lambda number: Have(number, name, whole), Holds)).size_bytes

    async def has(self, peer: str, name: str, *, whole: bool = False) -> bool:
        """Return whether a peer has a blob; a failed request counts as False."""
        try:
            return await self.holds(peer, name, whole=whole) is not None
        except RpcError:
            return False

    async def read(self, peer: str, pieces: Sequence[Piece]) -> list[bytes | None]:
        async with self._reads.setdefault(peer, asyncio.Semaphore(READS_PER_PEER)):
            parts = await self._ask(peer, lambda number: Read(number, tuple(pieces)), Parts)
        if len(parts.data) != len(pieces):
            raise RpcError(f"Node '{peer}' sent {len(parts.data)} parts, not {len(pieces)}.")
        self.counts["received_bytes"] += _size_of(parts)
        return parts.data

    async def keep(self, peer: str, tree: str, source: str | None) -> None:
        """Request that a peer fetch a tree and its blobs, and wait until they are durable there."""
        await self._ask(peer, lambda number: Keep(number, tree, source), Kept)

    def verify_copy(self, peer: str, name: str) -> None:
        self._send(peer, VerifyCopy(name))

    def _take(self, peer: str, body: bytes) -> None:
        match message := wire.decode(body):
            case VerifyCopy():
                self._on_request(peer, NO_REPLY, message)
            case Have() | Read() | Keep():
                self._on_request(peer, message.number, message)
            case _:
                self._on_response(peer, message.number, message)

    async def _answer(self, request: Request, handler: RequestHandler) -> Struct | None:
        match request:
            case Have(number, name, whole):
                return Holds(number, await handler.holds(name, whole=whole))
            case Read(number, pieces):
                parts = Parts(number, await handler.parts(pieces))
                self.counts["sent_bytes"] += _size_of(parts)
                return parts
            case Keep(number, tree, source):
                await handler.keep(tree, source)
                return Kept(number)
            case VerifyCopy(name):
                await handler.verify_copy(name)
                return None


def _size_of(parts: Parts) -> int:
    return sum(len(data) for data in parts.data if data)
