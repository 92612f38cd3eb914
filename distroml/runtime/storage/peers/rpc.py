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

ANSWER_S = 10.0
"""Time within which an answer, or word that it is being worked on, must come."""
WORKING_S = 2.0
"""Pause between two messages that an answer is being worked on."""
STALLED_S = 20.0
"""Time within which an answer must come, or bytes must reach a node that fetches a copy."""
MAX_ANSWERING = 256
"""Most questions, of all peers together, that are being answered at a time."""
UNANSWERED = 0
"""The id of a message that expects no reply; no request uses it."""
_log = logging.getLogger(__name__)
_A = TypeVar("_A", bound=Struct)
_Q = TypeVar("_Q")
_S = TypeVar("_S")


class RpcError(DistroMLError):
    """A node did not give what it was asked for: it is gone, slow, or says why it cannot."""


class Links(Protocol):
    """The part of ``transport.peers.PeerLinks`` that is needed here."""

    def subscribe(self, channel: Channel, handler: Callable[[str, bytes], None]) -> None: ...
    def on_link(self, handler: Callable[[str, bool], None]) -> None: ...
    def connected_peers(self) -> list[str]: ...
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...


@dataclass(slots=True)
class _Asked:
    peer: str
    answer: asyncio.Future[Struct]
    heard_s: float
    got_on_s: float
    come_bytes: int = 0


class RpcChannel(ABC, Generic[_Q, _S]):
    """One node's end of a generic request channel: requests of type ``_Q``, served by an ``_S``."""

    _channel: ClassVar[Channel]
    _fetching: ClassVar[type[Struct]]
    """The request type that counts as progressing while the serving node receives bytes."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._answers: _S | None = None
        self._asked: dict[int, _Asked] = {}
        self._next = 1
        self._answering: set[asyncio.Task[None]] = set()
        self.counts = {"sent_bytes": 0, "received_bytes": 0, "malformed": 0, "refused": 0}

    def start(self, answers: _S) -> None:
        """Answer from now on."""
        self._answers = answers
        self._links.subscribe(self._channel, self._on_body)
        self._links.on_link(self._on_link)

    async def stop(self) -> None:
        """Answer and await nothing more."""
        self._answers = None
        for asked in self._asked.values():
            asked.answer.cancel()
        await cancel_all(self._answering)

    def connected(self) -> list[str]:
        """Peers that can be asked now."""
        return self._links.connected_peers()

    @abstractmethod
    def _take(self, peer: str, body: bytes) -> None:
        """Pass a frame on to ``_take_question`` or ``_take_answer``; raises ``ValueError`` where it is neither."""

    @abstractmethod
    async def _answer(self, question: _Q, answers: _S) -> Struct | None: ...

    # --- asking ------------------------------------------------------------------------------------------------

    async def _ask(self, peer: str, question: Callable[[int], Struct], kind: type[_A]) -> _A:
        loop = asyncio.get_running_loop()
        number, self._next = self._next, self._next + 1
        asked = _Asked(peer, loop.create_future(), loop.time(), loop.time())
        self._asked[number] = asked
        try:
            if not self._send(peer, question(number)):
                raise RpcError(f"Node '{peer}' cannot be reached.")
            answer = await self._await(asked)
        finally:
            del self._asked[number]
        if isinstance(answer, Failed):
            raise RpcError(f"Node '{peer}': {answer.problem}")
        if not isinstance(answer, kind):
            raise RpcError(f"Node '{peer}' gave an unexpected answer.")
        return answer

    async def _await(self, asked: _Asked) -> Struct:
        loop = asyncio.get_running_loop()
        while True:
            until_s = min(asked.heard_s + ANSWER_S, asked.got_on_s + STALLED_S)
            done, _ = await asyncio.wait([asked.answer], timeout=max(0.0, until_s - loop.time()))
            if done:
                return asked.answer.result()
            if loop.time() >= asked.heard_s + ANSWER_S:
                raise RpcError(f"Node '{asked.peer}' has not answered for {ANSWER_S:g} s.")
            if loop.time() >= asked.got_on_s + STALLED_S:
                raise RpcError(f"Node '{asked.peer}' has made no progress for {STALLED_S:g} s.")

    def _send(self, peer: str, message: Struct) -> bool:
        return self._links.send(peer, self._channel, messages.encode(message))

    # --- what comes --------------------------------------------------------------------------------------------

    def _on_link(self, peer: str, up: bool) -> None:
        for asked in self._asked.values() if not up else ():
            if asked.peer == peer and not asked.answer.done():
                gone = RpcError(f"The connection with node '{peer}' broke.")
                asked.answer.set_exception(gone)

    def _on_body(self, peer: str, body: bytes) -> None:
        try:
            self._take(peer, body)
        except ValueError as error:
            self.counts["malformed"] += 1
            _log.warning("copies: a message of %s is refused: %s", peer, error)

    def _take_answer(self, peer: str, number: int, answer: Struct) -> None:
        asked = self._asked.get(number)
        if asked is None or asked.peer != peer or asked.answer.done():
            return  # late, or not for us
        if isinstance(answer, Working):
            asked.heard_s = asyncio.get_running_loop().time()
            if answer.come_bytes > asked.come_bytes:
                asked.come_bytes, asked.got_on_s = answer.come_bytes, asked.heard_s
        else:
            asked.answer.set_result(answer)

    def _take_question(self, peer: str, number: int, question: _Q) -> None:
        if self._answers is None or len(self._answering) >= MAX_ANSWERING:
            self.counts["refused"] += 1
            if number != UNANSWERED:
                self._send(peer, Failed(number, "it is busy with others' copies"))
            return
        task = asyncio.create_task(self._respond(peer, number, question, self._answers))
        self._answering.add(task)
        task.add_done_callback(self._answering.discard)

    async def _respond(self, peer: str, number: int, question: _Q, answers: _S) -> None:
        work = asyncio.ensure_future(self._answer(question, answers))
        try:
            while not (await asyncio.wait([work], timeout=WORKING_S))[0]:
                fetches = isinstance(question, self._fetching)
                self._send(peer, Working(number, self.counts["received_bytes"] if fetches else 0))
            answer = work.result()
        except DistroMLError as error:
            answer = Failed(number, error.detail[:MAX_PROBLEM_CHARS])
        except Exception as error:
            _log.exception("copies: a question of %s could not be answered", peer)
            answer = Failed(number, f"{type(error).__name__}: {error}"[:MAX_PROBLEM_CHARS])
        finally:
            work.cancel()
        if answer is not None:
            self._send(peer, answer)
