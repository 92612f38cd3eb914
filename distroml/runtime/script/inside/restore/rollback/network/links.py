"""TCP connections between ranks, each made when it is first needed."""

from __future__ import annotations

import contextlib
import hmac
import secrets
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Final, NamedTuple

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.communication.rendezvous import CollectiveBroken

CONNECT_TIMEOUT_S: Final = 5.0
"""How long an address may stay silent if the peer has another."""
HELLO_TIMEOUT_S: Final = 60.0
MAX_STRANGERS: Final = 64
"""The maximum number of accepted connections that have not said who they are."""
MAX_BUFFERS: Final = 1024
"""The most buffers that Linux takes in one call."""
_HELLO: Final = struct.Struct("!16s16sI")
"""The listener's token, the channel, and the caller's rank."""
_SIZE: Final = struct.Struct("!I")


class Card(NamedTuple):
    """How to reach a rank."""

    token: bytes
    """The secret that a caller must show, since messages are pickles."""
    addresses: list[tuple[str, int]]
    """The addresses in the order of preference."""


class Links:
    """One rank's connections, one for each channel and peer. The higher rank calls the lower one.

    All calls except ``post`` and ``posted`` raise ``CollectiveBroken`` once a connection has failed.

    Args:
        hosts: the addresses to listen on, in the order of preference. Only the last one has to work.
    """

    def __init__(self, rank: int, hosts: Sequence[str]) -> None:
        self._rank = rank
        self._sockets: dict[tuple[bytes, int], socket.socket] = {}
        self._changed, self._calling = threading.Condition(), threading.Lock()
        self._strangers = threading.Semaphore(MAX_STRANGERS)
        self._broken: str | None = None
        self._avoids_preferred = False
        self._opened = [*_listening(hosts)]
        self.card = Card(secrets.token_bytes(16), [at.getsockname()[:2] for at in self._opened])
        self.cards: dict[int, Card] = {}
        """The cards of the ranks that this one may call."""
        for listener in self._opened:
            _start(self._accept, listener)

    def send(self, channel: str, peer: int, buffers: Iterable[bytes | memoryview]) -> None:
        with self._breaking(peer):
            connection = self._connection(channel, peer)
            left = deque(memoryview(buffer) for buffer in buffers if len(buffer))
            while left:
                _advance(
                    left, connection.sendmsg(islice(left, MAX_BUFFERS), (), socket.MSG_NOSIGNAL)
                )

    def receive(self, channel: str, peer: int, buffers: Iterable[bytearray | memoryview]) -> None:
        """Fill ``buffers`` with the next bytes from ``peer``."""
        with self._breaking(peer):
            _fill(self._connection(channel, peer), buffers)

    def post(self, channel: str, peer: int, messages: Iterable[bytes]) -> None:
        """Send dispensable messages until the connection fails. That breaks no other, since ``peer`` may have finished."""
        with contextlib.suppress(OSError, CollectiveBroken):
            for message in messages:
                data = _SIZE.pack(len(message)) + message
                self._connection(channel, peer).sendall(data, socket.MSG_NOSIGNAL)

    def posted(self, channel: str, peer: int) -> Iterator[bytearray]:
        """Yield the messages that ``peer`` passes to ``post``, until the connection fails."""
        with contextlib.suppress(OSError, CollectiveBroken):
            connection = self._connection(channel, peer)
            while True:
                _fill(connection, [size := bytearray(_SIZE.size)])
                _fill(connection, [message := bytearray(*_SIZE.unpack(size))])
                yield message

    def check(self) -> None:
        if self._broken is not None:
            raise CollectiveBroken(self._broken)

    def abort(self, reason: str) -> None:
        """End the present and future calls of this rank. Each peer notices when it next uses its connection."""
        with self._changed:
            self._broken = self._broken or reason
            self._changed.notify_all()
            for opened in (*self._opened, *self._sockets.values()):
                with contextlib.suppress(OSError):
                    opened.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.abort("the connections of memory snapshots were closed")
        for opened in (*self._opened, *self._sockets.values()):
            opened.close()

    @contextmanager
    def _breaking(self, peer: int) -> Iterator[None]:
        self.check()
        try:
            yield
        except OSError as error:
            # In Gloo's words, by which the failure is recognized as the result of another.
            self.abort(f"Connection closed by peer {peer} of a memory snapshot: {error}")
            self.check()

    def _connection(self, channel: str, peer: int) -> socket.socket:
        key = channel.encode().ljust(16, b"\0"), peer
        if peer < self._rank and key not in self._sockets:
            with self._calling:  # one thread may want to send while another wants to receive
                if key not in self._sockets:
                    self._add(key, self._call(*key))
        with self._changed:
            self._changed.wait_for(lambda: self._broken or key in self._sockets)
            self.check()
            return self._sockets[key]

    def _call(self, channel: bytes, peer: int) -> socket.socket:
        token, (*preferred, last) = self.cards[peer]
        hello = _HELLO.pack(token, channel, self._rank)
        for address in () if self._avoids_preferred else preferred:
            try:
                return self._greeted(address, hello, CONNECT_TIMEOUT_S)
            except OSError as error:
                connection = self._greeted(last, hello, None)  # it fails too if the peer is gone
                self._avoids_preferred = True
                say(
                    f"distroml: memory snapshots travel to {last[0]}, since {address[0]} on the script's own "
                    f"network cannot be reached: {error}"
                )
                return connection
        return self._greeted(last, hello, None)

    def _greeted(
        self, address: tuple[str, int], hello: bytes, timeout_s: float | None
    ) -> socket.socket:
        connection = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        self._opened.append(connection)  # so that an abort ends the wait for a frozen peer
        self.check()
        connection.settimeout(timeout_s)
        connection.connect(address)
        connection.settimeout(None)
        connection.sendall(hello, socket.MSG_NOSIGNAL)
        _fill(connection, [bytearray(1)])
        return connection

    def _accept(self, listener: socket.socket) -> None:
        while self._broken is None and self._strangers.acquire():
            try:
                _start(self._admit, listener.accept()[0])
            except ConnectionError:  # the caller has hung up already
                self._strangers.release()
            except OSError as error:
                self.abort(f"memory snapshots cannot accept a connection: {error}")

    def _admit(self, connection: socket.socket) -> None:
        try:
            connection.settimeout(HELLO_TIMEOUT_S)
            _fill(connection, [hello := bytearray(_HELLO.size)])
            token, channel, peer = _HELLO.unpack(hello)
            if not hmac.compare_digest(token, self.card.token):
                raise PermissionError
            connection.sendall(b"+", socket.MSG_NOSIGNAL)
            self._add((channel, peer), connection)
        except OSError:
            connection.close()
        finally:
            self._strangers.release()

    def _add(self, key: tuple[bytes, int], connection: socket.socket) -> None:
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self._changed:
            self._sockets[key] = connection
            self._changed.notify_all()
            if self._broken is not None:
                self.abort(self._broken)


def _listening(hosts: Sequence[str]) -> Iterator[socket.socket]:
    for host in hosts:
        try:
            family = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][0]
            listener = socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN)
        except OSError:
            if host == hosts[-1]:
                raise
        else:
            listener.settimeout(None)  # the script may have set a default
            yield listener


def _fill(connection: socket.socket, buffers: Iterable[bytearray | memoryview]) -> None:
    # Many buffers in each call, since the thread has to win the GIL back from the script after each.
    left = deque(memoryview(buffer) for buffer in buffers if len(buffer))
    while left:
        count, *_ = connection.recvmsg_into(islice(left, MAX_BUFFERS), 0, socket.MSG_WAITALL)
        if not count:
            raise ConnectionResetError("it has sent nothing more")
        _advance(left, count)


def _advance(buffers: deque[memoryview], count: int) -> None:
    """Remove the first ``count`` bytes from ``buffers``."""
    while buffers and count >= len(buffers[0]):
        count -= len(buffers.popleft())
    if count:
        buffers[0] = buffers[0][count:]


def _start(work: Callable[[socket.socket], None], opened: socket.socket) -> None:
    threading.Thread(target=work, args=(opened,), name="distroml-links", daemon=True).start()
