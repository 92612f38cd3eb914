"""Forwards history queries to a voter and returns its responses, both as opaque bytes.

Queries are read-only, so an unanswered one is safely resent, and then sent to another voter. A large response is
fetched in parts.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import secrets
import zlib
from collections.abc import Awaitable, Callable
from typing import Annotated, NamedTuple, Protocol

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import MsgpackDecoder
from distroml.common.lru import Recent, put_newest
from distroml.common.tasks import cancel_all
from distroml.consensus.transport.frames import Channel
from distroml.errors import UNDECODABLE, Unavailable
from distroml.runtime.history.placement import Placement

log = logging.getLogger(__name__)

RESEND_S = 0.25
FIRST_SIGN_S = 2.0
"""The timeout for a voter's first reply."""
SILENCE_S = 5.0
"""The timeout between later replies, once a voter has started on a query."""
PATIENCE_S = 5.0
"""The time after which no new round of attempts over the voters is started."""
AVOID_S = 30.0
"""The time for which an unresponsive voter is tried last."""
MAX_AVOIDED = 16
WORK_S = 60.0
"""The time limit for serving one query."""
PART_BYTES = 512 * 1024
MAX_PARTS = 128
MAX_SERVED = 4096
"""The maximum number of other nodes' queries served concurrently."""
KEPT_BYTES = PART_BYTES * MAX_PARTS
"""The total size limit of the responses that a voter caches, which is also the size limit of one response.

A response is cached so that the requester can fetch its remaining parts or repeat a lost request. It expires after
``SILENCE_S`` times its number of parts.
"""

_Number = Annotated[int, Meta(ge=0, le=2**62)]
_Index = Annotated[int, Meta(ge=0, le=MAX_PARTS)]


class Ask(Struct, frozen=True, array_like=True, tag=1):
    """A request for one part of a query's response. Only the first part's request carries the query."""

    number: _Number
    part: _Index
    query: bytes


class Part(Struct, frozen=True, array_like=True, tag=2):
    number: _Number
    part: _Index
    parts: _Index
    data: bytes


class Working(Struct, frozen=True, array_like=True, tag=3):
    """The reply to a repeated request whose response is not ready."""

    number: _Number


class Declined(Struct, frozen=True, array_like=True, tag=4):
    """A reply that the voter cannot serve the query, so the requester should try another voter."""

    number: _Number


Message = Ask | Part | Working | Declined
_decoder: MsgpackDecoder[Message] = MsgpackDecoder(Message)


def decode(body: bytes) -> Message:
    """Decode a forwarding message. Raises one of ``UNDECODABLE`` if it is invalid."""
    return _decoder.decode(body)


class Answer(NamedTuple):
    voter: str
    data: bytes


class Links(Protocol):
    """The part of ``transport.peers.PeerLinks`` that forwarding uses."""

    def subscribe(self, channel: Channel, handler: Callable[[str, bytes], None]) -> None: ...
    def connected(self, peer: str) -> bool: ...
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...


class _Replies:
    """The replies received so far from one voter for one query."""

    def __init__(self, deadline_s: float) -> None:
        self.deadline_s = deadline_s
        self.parts: list[bytes] = []
        self.is_heard = self.is_whole = self.is_declined = False
        self.news = asyncio.Event()

    def take(self, reply: Part | Working | Declined, now_s: float) -> None:
        self.is_heard, self.deadline_s = True, now_s + SILENCE_S
        if isinstance(reply, Declined):
            self.is_declined = True
            self.news.set()
        elif isinstance(reply, Part) and reply.part == len(self.parts) < reply.parts:
            self.parts.append(reply.data)
            self.is_whole = len(self.parts) == reply.parts
            self.news.set()


class Forwarding:
    """The client and server for forwarded history queries.

    ``leader`` returns the current leader, which is queried only if no other voter responds. ``serve`` executes a query
    locally, or returns None to defer to another voter.
    """

    def __init__(
        self,
        name: str,
        links: Links,
        *,
        placement: Callable[[], Placement],
        leader: Callable[[], str | None],
        serve: Callable[[bytes], Awaitable[bytes | None]],
    ) -> None:
        self._name, self._links = name, links
        self._placement, self._leader, self._serve = placement, leader, serve
        # Start at a random number, so that responses to this node's previous process match no new request.
        self._numbers = itertools.count(secrets.randbits(60))
        self._awaited: dict[tuple[str, int], _Replies] = {}
        self._avoided_until_s: dict[str, float] = {}
        self._serving: dict[tuple[str, int], asyncio.Task[None]] = {}
        self._kept: Recent[tuple[str, int], bytes] = Recent(KEPT_BYTES)
        links.subscribe(Channel.HISTORY_QUERIES, self._on_body)

    async def close(self) -> None:
        await cancel_all(self._serving.values())

    # --- asking ------------------------------------------------------------------------------------------------

    def voters(self) -> list[str]:
        """Return the connected voters in the order in which to query them.

        The order spreads nodes across the voters and is stable for each node.
        """
        now_s, leader = asyncio.get_running_loop().time(), self._leader()

        def place(voter: str) -> tuple[float, bool, int]:
            avoided_s = max(now_s, self._avoided_until_s.get(voter, now_s))
            return avoided_s, voter == leader, zlib.crc32(f"{self._name} {voter}".encode())

        return sorted(filter(self._links.connected, self._placement().voters), key=place)

    async def ask(self, query: bytes, only: str | None = None) -> Answer:
        """Send a query to any voter, or to the voter named by ``only``, and return the response.

        Raises Unavailable if none responds in time.
        """
        loop = asyncio.get_running_loop()
        until_s = loop.time() + PATIENCE_S
        while True:
            for voter in [only] if only else self.voters():
                if (data := await self._ask_at(voter, query)) is not None:
                    return Answer(voter, data)
            if loop.time() >= until_s:
                raise Unavailable(
                    f"In a cluster of this size the voters keep metrics and logs, and node '{self._name}' got no answer "
                    f"from {only or 'any of them'}. Try again, or ask a voter."
                )
            await asyncio.sleep(RESEND_S)

    async def _ask_at(self, voter: str, query: bytes) -> bytes | None:
        loop, number = asyncio.get_running_loop(), next(self._numbers)
        replies = self._awaited[voter, number] = _Replies(loop.time() + FIRST_SIGN_S)
        try:
            while not replies.is_whole:
                is_over = replies.is_declined or loop.time() >= replies.deadline_s
                if is_over or not self._links.connected(voter):
                    self._avoid(voter)
                    return None
                part = len(replies.parts)
                self._send(voter, Ask(number, part, b"" if part else query))
                replies.news.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(RESEND_S):
                        await replies.news.wait()
            return b"".join(replies.parts)
        finally:
            del self._awaited[voter, number]
            if not replies.is_heard:  # also when the caller timed out first
                self._avoid(voter)

    def _avoid(self, voter: str) -> None:
        until_s = asyncio.get_running_loop().time() + AVOID_S
        put_newest(self._avoided_until_s, voter, until_s, MAX_AVOIDED)

    # --- answering ---------------------------------------------------------------------------------------------

    def _on_ask(self, peer: str, ask: Ask) -> None:
        key = (peer, ask.number)
        if (cached := self._kept.get(key)) is not None:
            self._send(peer, _part(ask, cached))
        elif key in self._serving:
            self._send(peer, Working(ask.number))
        elif ask.part or len(self._serving) >= MAX_SERVED:
            self._send(peer, Declined(ask.number))
        else:
            self._serving[key] = asyncio.create_task(self._answer(peer, ask), name="history-query")

    async def _answer(self, peer: str, ask: Ask) -> None:
        key, response = (peer, ask.number), None
        try:
            async with asyncio.timeout(WORK_S):
                response = await self._serve(ask.query)
        except Exception:
            log.exception("history: a query of node %s failed", peer)
        finally:
            del self._serving[key]
        if response is None or len(response) > KEPT_BYTES:
            self._send(peer, Declined(ask.number))
            return
        self._kept.put(key, response, len(response))
        kept_s = SILENCE_S * -(-len(response) // PART_BYTES)
        asyncio.get_running_loop().call_later(kept_s, self._kept.pop, key)
        self._send(peer, _part(ask, response))

    # --- links -------------------------------------------------------------------------------------------------

    def _send(self, peer: str, message: Message) -> None:
        self._links.send(peer, Channel.HISTORY_QUERIES, msgspec.msgpack.encode(message))

    def _on_body(self, peer: str, body: bytes) -> None:
        try:
            message = decode(body)
        except UNDECODABLE as error:
            log.warning("history: message from %s refused: %s", peer, error)
            return
        if isinstance(message, Ask):
            self._on_ask(peer, message)
        elif replies := self._awaited.get((peer, message.number)):
            replies.take(message, asyncio.get_running_loop().time())


def _part(ask: Ask, response: bytes) -> Part:
    start, parts = ask.part * PART_BYTES, max(1, -(-len(response) // PART_BYTES))
    return Part(ask.number, ask.part, parts, response[start : start + PART_BYTES])
