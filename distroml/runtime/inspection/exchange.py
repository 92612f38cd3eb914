"""A request-response layer over peer links, for inspection requests to any node including this one."""

from __future__ import annotations

import asyncio
import itertools
import logging
import secrets
from collections.abc import Awaitable, Callable
from typing import Protocol, TypeVar

import msgspec

from distroml.common.decoders import MsgpackDecoder
from distroml.consensus.transport.frames import Channel
from distroml.errors import (
    UNDECODABLE,
    Conflict,
    DistroMLError,
    InvalidRequest,
    NotFound,
    TooManyRequests,
    Unavailable,
)
from distroml.runtime.inspection.wire import Envelope, Refusal, Request, Response

MAX_SERVED = 4096
"""The limit on concurrently served peer requests, of which each node may have one at the leader. More are dropped."""

_ERRORS = {
    error_type.slug: error_type
    for error_type in (Conflict, InvalidRequest, NotFound, TooManyRequests, Unavailable)
}
_Response = TypeVar("_Response", bound=Response)
_decoder = MsgpackDecoder(Envelope)
_log = logging.getLogger(__name__)


class Links(Protocol):
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...
    def connected(self, peer: str) -> bool: ...


class Exchange:
    """The RPC endpoint that sends, relays and serves a node's inspection requests.

    Args:
        relay: the node through which a peer without a link is reached; None if there is none.
        serve: handles a request to this node, or raises a ``DistroMLError``.
    """

    def __init__(
        self,
        node: str,
        links: Links,
        *,
        relay: Callable[[], str | None],
        serve: Callable[[Request], Awaitable[Response]],
    ) -> None:
        self._node, self._links, self._relay, self._serve = node, links, relay, serve
        # Start at a random id, so late responses to this node's previous process match no request.
        self._numbers = itertools.count(secrets.randbits(60))
        self._awaited: dict[tuple[str, int], asyncio.Future[Response]] = {}
        self._serving: set[asyncio.Task[None]] = set()

    async def ask(
        self, node: str, request: Request, kind: type[_Response], timeout_s: float
    ) -> _Response:
        """Send a request to ``node`` and return its response, which must be of type ``kind``.

        Re-raise the node's error if it fails the request. Raise ``Unavailable`` if it does not respond.
        """
        try:
            async with asyncio.timeout(timeout_s):
                is_own = node == self._node
                response = await (self._serve(request) if is_own else self._ask_peer(node, request))
        except TimeoutError:
            raise Unavailable(f"node '{node}' did not respond within {timeout_s:g} s") from None
        if isinstance(response, Refusal):
            raise _ERRORS.get(response.slug, DistroMLError)(response.detail)
        if not isinstance(response, kind):
            raise Unavailable(f"node '{node}' responded with {type(response).__name__}")
        return response

    def on_frame(self, peer: str, body: bytes) -> None:
        try:
            envelope = _decoder.decode(body)
        except UNDECODABLE as error:
            _log.warning("node %s sent something about a rank that cannot be read: %s", peer, error)
            return
        message = envelope.message
        if envelope.target != self._node:
            if envelope.source == peer:  # relay at most once, to prevent loops
                self._links.send(envelope.target, Channel.INSPECTION, body)
        elif isinstance(message, Response):
            awaited = self._awaited.get((envelope.source, envelope.number))
            if awaited is not None and not awaited.done():
                awaited.set_result(message)
        elif len(self._serving) < MAX_SERVED:
            task = asyncio.create_task(self._respond(peer, envelope, message))
            self._serving.add(task)
            task.add_done_callback(self._serving.discard)

    def close(self) -> None:
        for task in self._serving:
            task.cancel()

    async def _ask_peer(self, node: str, request: Request) -> Response:
        next_hop = node if self._links.connected(node) else self._relay()
        number = next(self._numbers)
        if next_hop is None or not self._send(
            next_hop, Envelope(self._node, node, number, request)
        ):
            raise Unavailable(f"node '{node}' cannot be reached")
        self._awaited[node, number] = asyncio.get_running_loop().create_future()
        try:
            return await self._awaited[node, number]
        finally:
            del self._awaited[node, number]

    async def _respond(self, next_hop: str, envelope: Envelope, request: Request) -> None:
        try:
            response = await self._serve(request)
        except DistroMLError as error:
            response = Refusal(error.slug, error.detail)
        except Exception:
            _log.exception("%s of node %s failed", type(request).__name__, envelope.source)
            response = Refusal(
                DistroMLError.slug, f"node '{self._node}' had an internal error; see its log"
            )
        self._send(next_hop, Envelope(self._node, envelope.source, envelope.number, response))

    def _send(self, next_hop: str, envelope: Envelope) -> bool:
        return self._links.send(next_hop, Channel.INSPECTION, msgspec.msgpack.encode(envelope))
