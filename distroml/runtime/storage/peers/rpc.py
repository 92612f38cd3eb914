"""Requests and responses between nodes, over the bulk lane of the peer links.

Each request has an id, a timeout for any sign of life, and a longer one for progress: a node with a
hung disk is alive and would otherwise be awaited forever. A broken link fails all open requests to
that peer. Serving is bounded too: requests beyond the limit are refused, and the peer retries.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar, Generic, Protocol, TypeVar

from msgspec import Struct

from distroml.common.tasks import cancel_all
from distroml.consensus.transport.frames import Channel
from distroml.errors import DistroMLError
from distroml.runtime.storage.peers import messages
from distroml.runtime.storage.peers.messages import MAX_PROBLEM_CHARS, Failed, Working

RESPONSE_TIMEOUT_S = 10.0
"""Time within which a response, or a ``Working`` message, must arrive."""
WORKING_S = 2.0
"""Pause between two ``Working`` messages about one request."""
STALLED_S = 20.0
"""How long a request may take without progress; only bytes fetched for a copy count as progress."""
MAX_SERVING = 256
"""Maximum number of requests served concurrently, across all peers."""
NO_REPLY = 0
"""The id of a message that expects no reply; no request uses it."""
_log = logging.getLogger(__name__)
_A = TypeVar("_A", bound=Struct)
_Q = TypeVar("_Q")
_S = TypeVar("_S")


class RpcError(DistroMLError):
    """A request failed: the node is unreachable, timed out, or responded with an error."""


class Links(Protocol):
    """The part of ``transport.peers.PeerLinks`` that is needed here."""

    def subscribe(self, channel: Channel, handler: Callable[[str, bytes], None]) -> None: ...
    def on_link(self, handler: Callable[[str, bool], None]) -> None: ...
    def connected_peers(self) -> list[str]: ...
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...


@dataclass(slots=True)
class _Pending:
    peer: str
    response: asyncio.Future[Struct]
    heard_s: float
    progressed_s: float
    come_bytes: int = 0


class RpcChannel(ABC, Generic[_Q, _S]):
    """One node's end of a generic request channel: requests of type ``_Q``, served by an ``_S``."""

    _channel: ClassVar[Channel]
    _fetching: ClassVar[type[Struct]]
    """The request type that counts as progressing while the serving node receives bytes."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._handler: _S | None = None
        self._pending: dict[int, _Pending] = {}
        self._next = 1
        self._serving: set[asyncio.Task[None]] = set()
        self.counts = {"sent_bytes": 0, "received_bytes": 0, "malformed": 0, "refused": 0}

    def start(self, handler: _S) -> None:
        """Start serving requests."""
        self._handler = handler
        self._links.subscribe(self._channel, self._on_body)
        self._links.on_link(self._on_link)

    async def stop(self) -> None:
        """Stop serving, and cancel open requests."""
        self._handler = None
        for pending in self._pending.values():
            pending.response.cancel()
        await cancel_all(self._serving)

    def connected(self) -> list[str]:
        """Return the currently connected peers."""
        return self._links.connected_peers()

    @abstractmethod
    def _take(self, peer: str, body: bytes) -> None:
        """Parse a frame and dispatch it as a request or response. Raises ``ValueError`` if it is malformed."""

    @abstractmethod
    async def _answer(self, request: _Q, handler: _S, /) -> Struct | None: ...

    # --- outgoing requests ---

    async def _ask(self, peer: str, request: Callable[[int], Struct], kind: type[_A]) -> _A:
        loop = asyncio.get_running_loop()
        number, self._next = self._next, self._next + 1
        pending = _Pending(peer, loop.create_future(), loop.time(), loop.time())
        self._pending[number] = pending
        try:
            if not self._send(peer, request(number)):
                raise RpcError(f"Node '{peer}' cannot be reached.")
            response = await self._await(pending)
        finally:
            del self._pending[number]
        if isinstance(response, Failed):
            raise RpcError(f"Node '{peer}': {response.problem}")
        if not isinstance(response, kind):
            raise RpcError(f"Node '{peer}' sent an unexpected response.")
        return response

    async def _await(self, pending: _Pending) -> Struct:
        loop = asyncio.get_running_loop()
        while True:
            until_s = min(pending.heard_s + RESPONSE_TIMEOUT_S, pending.progressed_s + STALLED_S)
            done, _ = await asyncio.wait(
                [pending.response], timeout=max(0.0, until_s - loop.time())
            )
            if done:
                return pending.response.result()
            if loop.time() >= pending.heard_s + RESPONSE_TIMEOUT_S:
                raise RpcError(
                    f"Node '{pending.peer}' has not responded for {RESPONSE_TIMEOUT_S:g} s."
                )
            if loop.time() >= pending.progressed_s + STALLED_S:
                raise RpcError(f"Node '{pending.peer}' has made no progress for {STALLED_S:g} s.")

    def _send(self, peer: str, message: Struct) -> bool:
        return self._links.send(peer, self._channel, messages.encode(message))

    # --- incoming messages ---

    def _on_link(self, peer: str, up: bool) -> None:
        for pending in self._pending.values() if not up else ():
            if pending.peer == peer and not pending.response.done():
                gone = RpcError(f"The connection with node '{peer}' broke.")
                pending.response.set_exception(gone)

    def _on_body(self, peer: str, body: bytes) -> None:
        try:
            self._take(peer, body)
        except ValueError as error:
            self.counts["malformed"] += 1
            _log.warning("copies: a message from %s is refused: %s", peer, error)

    def _on_response(self, peer: str, number: int, response: Struct) -> None:
        pending = self._pending.get(number)
        if pending is None or pending.peer != peer or pending.response.done():
            return  # late, or not for us
        if isinstance(response, Working):
            pending.heard_s = asyncio.get_running_loop().time()
            if response.come_bytes > pending.come_bytes:
                pending.come_bytes, pending.progressed_s = response.come_bytes, pending.heard_s
        else:
            pending.response.set_result(response)

    def _on_request(self, peer: str, number: int, request: _Q) -> None:
        if self._handler is None or len(self._serving) >= MAX_SERVING:
            self.counts["refused"] += 1
            if number != NO_REPLY:
                self._send(peer, Failed(number, "it is busy with other requests"))
            return
        task = asyncio.create_task(self._respond(peer, number, request, self._handler))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def _respond(self, peer: str, number: int, request: _Q, handler: _S) -> None:
        work = asyncio.ensure_future(self._answer(request, handler))
        try:
            while not (await asyncio.wait([work], timeout=WORKING_S))[0]:
                fetches = isinstance(request, self._fetching)
                self._send(peer, Working(number, self.counts["received_bytes"] if fetches else 0))
            response = work.result()
        except DistroMLError as error:
            response = Failed(number, error.detail[:MAX_PROBLEM_CHARS])
        except Exception as error:
            _log.exception("copies: a request from %s could not be served", peer)
            response = Failed(number, f"{type(error).__name__}: {error}"[:MAX_PROBLEM_CHARS])
        finally:
            work.cancel()
        if response is not None:
            self._send(peer, response)
