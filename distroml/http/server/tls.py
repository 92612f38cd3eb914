"""The TLS listener of the API server.

The listener accepts connections itself instead of giving asyncio an SSL context. Each connection thus gets the current
certificate, handshakes are limited in number and duration, and a plain HTTP client gets an error response instead of a
reset.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable
from typing import Final

from distroml.common.tasks import cancel_all
from distroml.errors import InvalidRequest
from distroml.http.server.crowd import raw_response
from distroml.http.server.limits import HttpSettings
from distroml.security.renewal import RELOAD_INTERVAL_S, keep_current
from distroml.security.server_certificate import ServerCertificate

HANDSHAKE_TIMEOUT_S: Final = 10.0
SHUTDOWN_TIMEOUT_S: Final = 30.0
"""How long a client may take to receive the rest of a response after its connection starts closing."""
CONNECTIONS_PER_HANDSHAKE: Final = 4
"""The ratio of the connection limit to the limit on pending handshakes, which also use file descriptors."""
ACCEPT_PAUSE_S: Final = 0.1
_TLS_HANDSHAKE: Final = b"\x16"
_log = logging.getLogger(__name__)


class TlsListener:
    """Accepts TLS connections and, after the handshake, passes each to a protocol created by ``serve``."""

    def __init__(
        self,
        certificate: ServerCertificate,
        serve: Callable[[], asyncio.BaseProtocol],
        settings: HttpSettings,
    ) -> None:
        self._certificate = certificate
        self._serve = serve
        self._backlog = settings.backlog
        self._handshakes_max = max(1, settings.connections_max // CONNECTIONS_PER_HANDSHAKE)
        self._sockets: list[socket.socket] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._handshakes: dict[asyncio.Task[None], socket.socket] = {}
        """The pending handshakes and their sockets, oldest first."""

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Start listening and return the bound host and port. Port 0 picks a free port.

        Raises:
            OSError: the address cannot be bound.
        """
        loop = asyncio.get_running_loop()
        # Let asyncio bind, so that names with several addresses and bind errors behave the same as without TLS.
        async with await loop.create_server(self._serve, host, port, start_serving=False) as bound:
            self._sockets = [sock.dup() for sock in bound.sockets]
        for listening in self._sockets:
            listening.listen(self._backlog)
            self._tasks.append(asyncio.create_task(self._accept(listening)))
        renewal = keep_current(self._certificate, "the API", "certificate", _log, RELOAD_INTERVAL_S)
        self._tasks.append(asyncio.create_task(renewal))
        address = self._sockets[0].getsockname()
        return str(address[0]), int(address[1])

    async def stop(self) -> None:
        """Stop listening and cancel pending handshakes. Established connections stay open."""
        tasks = [*self._tasks, *self._handshakes]
        await cancel_all(tasks)
        for listening in self._sockets:
            listening.close()

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                connection, _ = listening.accept()
            except BlockingIOError:
                await _readable(listening)
                continue
            except OSError as error:  # such as too many open files
                _log.debug("cannot accept a connection: %s", error)
                await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            task = asyncio.create_task(self._handshake(connection))
            self._handshakes[task] = connection
            task.add_done_callback(lambda done: self._handshakes.pop(done).close())
            if len(self._handshakes) > self._handshakes_max:
                # The oldest is evicted: if the newest were refused, silent connections would lock everybody out.
                oldest = next(iter(self._handshakes))
                oldest.cancel()
                await asyncio.wait([oldest])

    async def _handshake(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError):  # a client that fails, leaves or takes too long
            connection.setblocking(False)
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                await _readable(connection)
                if connection.recv(1, socket.MSG_PEEK) != _TLS_HANDSHAKE:
                    await _refuse_plain_http(connection)
                    return
                await asyncio.get_running_loop().connect_accepted_socket(
                    self._serve,
                    # From here on, the transport closes the socket.
                    socket.socket(fileno=connection.detach()),
                    ssl=self._certificate.context,
                    ssl_shutdown_timeout=SHUTDOWN_TIMEOUT_S,
                )


async def _readable(sock: socket.socket) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sock, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(sock)


async def _refuse_plain_http(connection: socket.socket) -> None:
    error = InvalidRequest("This port speaks TLS: write https:// in front of its address.")
    connection.send(raw_response(error))
    connection.shutdown(socket.SHUT_WR)
    # Closing with the request unread would reset the connection, and the response would be lost.
    while connection.recv(65_536):
        await _readable(connection)
