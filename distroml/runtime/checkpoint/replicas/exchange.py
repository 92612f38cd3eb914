"""Requests and responses about the replicas of checkpoint files."""

from __future__ import annotations

from typing import Protocol

from msgspec import Struct

from distroml.consensus.transport.frames import Channel
from distroml.runtime.checkpoint.replicas import wire
from distroml.runtime.checkpoint.replicas.wire import (
    File,
    Have,
    Holds,
    Keep,
    List,
    Listing,
    Part,
    Read,
    Request,
    VerifyCopy,
)
from distroml.runtime.storage.peers.messages import Kept
from distroml.runtime.storage.peers.rpc import (
    NO_REPLY,
    RpcChannel,
    RpcError,
)


class RequestHandler(Protocol):
    """Serves the requests of peers. Exceptions are sent back to them."""

    async def holds(self, files: tuple[File, ...]) -> tuple[int, ...]: ...
    async def part(self, path: str, offset: int, length: int) -> tuple[bytes, int]: ...
    async def keep(self, file: File, sources: tuple[str, ...]) -> None: ...
    async def listing(self, directory: str, after: str) -> tuple[str, ...]: ...
    async def verify_copy(self, file: File) -> None: ...


class Exchange(RpcChannel[Request | VerifyCopy, RequestHandler]):
    """The RPC endpoint through which a node queries and transfers checkpoint files."""

    _channel, _fetching = Channel.COPIES, Keep

    async def holds(self, peer: str, files: tuple[File, ...]) -> tuple[int, ...]:
        """Return the sizes of up to ``wire.MAX_FILES`` files on a peer, with ``wire.ABSENT`` for missing ones.

        Raises:
            RpcError: the request failed.
        """
        response = await self._ask(peer, lambda number: Have(number, files), Holds)
        if len(response.sizes) != len(files):
            raise RpcError(f"Node '{peer}' reported {len(response.sizes)} files, not {len(files)}.")
        return response.sizes

    async def read(self, peer: str, path: str, offset: int, length: int) -> Part:
        """Read a byte range of a file from a peer."""
        part = await self._ask(peer, lambda number: Read(number, path, offset, length), Part)
        self.counts["received_bytes"] += len(part.data)
        return part

    async def keep(self, peer: str, file: File, sources: tuple[str, ...]) -> None:
        """Request that a peer fetch a copy of ``file``, and wait until the copy is durable."""
        await self._ask(peer, lambda number: Keep(number, file, sources), Kept)

    async def listing(self, peer: str, directory: str, after: str) -> tuple[str, ...]:
        """Return up to ``wire.MAX_PATHS`` of a peer's paths that sort after ``after``, in order."""
        response = await self._ask(peer, lambda number: List(number, directory, after), Listing)
        return response.paths

    def verify_copy(self, peer: str, file: File) -> None:
        """Ask a peer to verify its copy."""
        self._send(peer, VerifyCopy(file))

    def _take(self, peer: str, body: bytes) -> None:
        message = wire.decode(body)
        if isinstance(message, VerifyCopy):
            self._on_request(peer, NO_REPLY, message)
        elif isinstance(message, Request):
            self._on_request(peer, message.number, message)
        else:
            self._on_response(peer, message.number, message)

    async def _answer(
        self, request: Request | VerifyCopy, handler: RequestHandler
    ) -> Struct | None:
        match request:
            case Have(number, files):
                return Holds(number, await handler.holds(files))
            case Read(number, path, offset, length):
                data, size_bytes = await handler.part(path, offset, length)
                self.counts["sent_bytes"] += len(data)
                return Part(number, data, size_bytes)
            case Keep(number, file, sources):
                await handler.keep(file, sources)
                return Kept(number)
            case List(number, directory, after):
                return Listing(number, await handler.listing(directory, after))
            case VerifyCopy(file):
                await handler.verify_copy(file)
                return None
