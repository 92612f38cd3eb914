"""RPCs about dataset chunks between nodes, sent over the transport's lane for bulk data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from msgspec import Struct

from distroml.consensus.transport.frames import Channel
from distroml.runtime.checkpoint.replicas.wire import Keep
from distroml.runtime.datasets.cache.server.peers import wire
from distroml.runtime.datasets.cache.server.peers.wire import (
    Have,
    Part,
    Question,
    Read,
    Stage,
    Stages,
)
from distroml.runtime.storage.peers.rpc import RpcChannel, RpcError


class ChunkProvider(Protocol):
    """The interface that serves peers' requests for chunks."""

    def stage(self, digest: bytes) -> Stage: ...
    async def part(self, digest: bytes, offset: int, length: int) -> bytes | None: ...


class ChunkExchange(RpcChannel[Question, ChunkProvider]):
    """One node's endpoint for chunk RPCs. Requests may raise ``RpcError``."""

    _channel, _fetching = Channel.CHUNKS, Keep  # no request makes a node fetch anything

    async def stages(self, peer: str, hashes: Sequence[bytes]) -> tuple[Stage, ...]:
        reply = await self._ask(peer, lambda number: Have(number, tuple(hashes)), Stages)
        if len(reply.stages) != len(hashes):
            raise RpcError(
                f"Node '{peer}' reported on {len(reply.stages)} chunks, not {len(hashes)}."
            )
        return reply.stages

    async def read(self, peer: str, digest: bytes, offset: int, length: int) -> bytes | None:
        part = await self._ask(peer, lambda number: Read(number, digest, offset, length), Part)
        return part.data

    def _take(self, peer: str, body: bytes) -> None:
        message = wire.decode(body)
        if isinstance(message, Question):
            self._on_request(peer, message.number, message)
        else:
            self._on_response(peer, message.number, message)

    async def _answer(self, question: Question, provider: ChunkProvider) -> Struct:
        if isinstance(question, Have):
            return Stages(question.number, tuple(map(provider.stage, question.hashes)))
        data = await provider.part(question.hash, question.offset, question.length)
        self.counts["sent_bytes"] += len(data or b"")
        return Part(question.number, data)
