"""A lightweight closed-loop HTTP load generator that drives both DistroML and the baselines.

Each client keeps one connection open and sends its next request as soon as the response arrives. Requests are raw
bytes, and only the status and length of a response are parsed. This leaves as much CPU as possible to the servers on a
machine with few cores.
"""

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections.abc import Callable, Sequence
from functools import partial

from msgspec import Struct

from bench.processes import OUTPUT_TAIL_CHARACTERS, Broken, within
from bench.table import percentile

ANSWER_TIMEOUT_S = 30.0
MAX_ANSWER_BYTES = 1024 * 1024

Endpoint = tuple[str, int]
"""Host and port."""


class Load(Struct, frozen=True):
    """The latencies and duration of one load test."""

    latencies_s: list[float]
    wall_s: float

    @property
    def rate(self) -> float:
        """The number of responses per second."""
        return len(self.latencies_s) / self.wall_s

    def ms(self, share: float) -> float:
        """Return a latency percentile in milliseconds."""
        return 1000 * percentile(self.latencies_s, share)


def get(path: str, token: str = "") -> bytes:
    """Build a raw GET request."""
    credentials = f"Authorization: Bearer {token}\r\n" if token else ""
    return f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{credentials}\r\n".encode()


def post(path: str, body: bytes) -> bytes:
    """Build a raw POST request with a JSON body."""
    head = (
        f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n\r\n"
    )
    return head.encode() + body


async def closed_loop(
    endpoints: Sequence[Endpoint],
    request: Callable[[], bytes],
    clients: int,
    seconds: float,
    most: float = math.inf,
) -> Load:
    """Run a load test for ``seconds`` with ``clients`` connections, spread evenly over the endpoints.

    Args:
        request: returns the next request to send.
        most: the number of responses after which the test stops early.

    Raises:
        Broken: a response was not 2xx, a connection closed, or the test overran by ``ANSWER_TIMEOUT_S``.
    """
    loop = asyncio.get_running_loop()
    latencies_s: list[float] = []
    run: list[_Client] = []
    try:
        async with within(seconds + ANSWER_TIMEOUT_S, f"the answers to {clients} clients"):
            for number in range(clients):
                client = _Client(request, latencies_s)
                run.append(client)
                host, port = endpoints[number % len(endpoints)]
                await loop.create_connection(partial(_itself, client), host, port)
            began = time.perf_counter()
            for client in run:
                client.start(until=began + seconds, most=most)
            await asyncio.gather(*(client.done for client in run))
    finally:
        for client in run:
            client.close()
    return Load(latencies_s, time.perf_counter() - began)


def _itself(client: _Client) -> _Client:
    return client


class _Client(asyncio.Protocol):
    def __init__(self, request: Callable[[], bytes], latencies_s: list[float]) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._request = request
        self._latencies_s = latencies_s
        self._transport: asyncio.Transport | None = None
        self._answer = b""
        self._until = self._most = 0.0
        self._sent_at = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def start(self, until: float, most: float) -> None:
        self._until, self._most = until, most
        self._send()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        self._answer += data
        try:
            if not complete(self._answer):
                return
        except ValueError as error:
            self._fail(str(error))
            return
        now = time.perf_counter()
        self._latencies_s.append(now - self._sent_at)
        self._answer = b""
        if now < self._until and len(self._latencies_s) < self._most:
            self._send()
        elif not self.done.done():
            self.done.set_result(None)

    def connection_lost(self, error: Exception | None) -> None:
        self._fail(f"a connection ended: {error or 'closed by the server'}")

    def _send(self) -> None:
        if self._transport is None or self._transport.is_closing():
            self._fail("a connection ended before its first request")
            return
        self._sent_at = time.perf_counter()
        self._transport.write(self._request())

    def _fail(self, why: str) -> None:
        if not self.done.done():
            self.done.set_exception(Broken(why))


def complete(answer: bytes) -> bool:
    """Return whether the bytes contain a complete HTTP response.

    Raises:
        ValueError: the response is not 2xx, has no length, or exceeds ``MAX_ANSWER_BYTES``.
    """
    end = answer.find(b"\r\n\r\n")
    if end < 0:
        if len(answer) > MAX_ANSWER_BYTES:
            raise ValueError("an answer's head has no end")
        return False
    head = answer[:end].lower()
    at = head.find(b"\r\ncontent-length:")
    length = head[at + 17 :].split(b"\r\n", 1)[0].strip() if at >= 0 else b""
    if not length.isdigit() or int(length) > MAX_ANSWER_BYTES:
        raise ValueError(f"an answer gives no usable length: {_shown(answer)}")
    if len(answer) < end + 4 + int(length):
        return False
    if not head.startswith(b"http/1.1 2"):
        raise ValueError(f"a request was refused: {_shown(answer)}")
    return True


def _shown(response: bytes) -> str:
    return response[:OUTPUT_TAIL_CHARACTERS].decode(errors="replace")
