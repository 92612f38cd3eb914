"""The Unix socket server that carries control messages between the agent and its workers."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from pathlib import Path

from distroml.common.host.isolation.users import peer_of
from distroml.errors import UNDECODABLE
from distroml.runtime.agent.processes.spawner import WorkerId
from distroml.runtime.control.messages import FrameReader, FromWorker, Hello, ToWorker, encode_frame

HELLO_TIMEOUT_S = 10.0
READ_BYTES = 64 * 1024
MAX_WRITE_BACKLOG_BYTES = 32 * 1024 * 1024
"""The unsent backlog at which a worker is disconnected; it then exits and is replaced.

The last worker to connect receives all rendezvous keys at once, which is 8 MiB in the largest jobs.
"""

_log = logging.getLogger(__name__)


class WorkerLink:
    """The connection with one worker."""

    def __init__(self, hello: Hello, transport: asyncio.WriteTransport) -> None:
        self.worker: WorkerId = (hello.run_id, hello.worker)
        self.hello = hello
        self.pid = hello.pid
        self.peer = peer_of(transport.get_extra_info("socket"))
        self._transport = transport

    def send(self, message: ToWorker) -> None:
        """Queue a message, and disconnect the worker if its backlog exceeds ``MAX_WRITE_BACKLOG_BYTES``."""
        if self._transport.is_closing():
            return
        self._transport.write(encode_frame(message))
        if self._transport.get_write_buffer_size() > MAX_WRITE_BACKLOG_BYTES:
            _log.warning(
                "worker %s does not read its control socket; disconnecting it", self.worker
            )
            self._transport.abort()

    def close(self) -> None:
        """Close the connection. The worker exits when it notices."""
        self._transport.close()


class WorkerServer:
    """A server that accepts worker connections and passes their messages to callbacks.

    Args:
        path: the socket's path; the socket is recreated at start.
        mode: the socket's file permissions.
        connected: called with each worker's link after its ``Hello``; returns False to refuse it.
        received: called with each later message; an exception closes the connection.
        closed: called with an accepted worker's link and the reason when its connection closes.
            The reason is empty if the worker closed it, usually by exiting.
    """

    def __init__(
        self,
        path: Path,
        *,
        mode: int = 0o600,
        connected: Callable[[WorkerLink], bool],
        received: Callable[[WorkerId, FromWorker], None],
        closed: Callable[[WorkerLink, str], None],
    ) -> None:
        self.path, self._mode = path, mode
        self._connected = connected
        self._received = received
        self._closed = closed
        self._server: asyncio.Server | None = None
        self._connections: set[_Connection] = set()
        self._buffer = memoryview(bytearray(READ_BYTES))
        """The read buffer shared by all connections; each consumes its data before the next one reads."""

    async def start(self) -> None:
        """Listen on the socket."""
        self.path.unlink(missing_ok=True)
        loop = asyncio.get_running_loop()
        self._server = await loop.create_unix_server(lambda: _Connection(self), path=self.path)
        os.chmod(self.path, self._mode)

    async def stop(self) -> None:
        """Close all connections."""
        if self._server is not None:
            self._server.close()
        for connection in list(self._connections):
            connection.end("")
        self.path.unlink(missing_ok=True)


class _Connection(asyncio.BufferedProtocol):
    """One worker connection, which reads into a preallocated buffer.

    An asyncio stream would allocate 256 KiB for each read of a few bytes.
    """

    def __init__(self, server: WorkerServer) -> None:
        self._server = server
        self._frames: FrameReader[FromWorker] = FrameReader(FromWorker)
        self._link: WorkerLink | None = None
        self._transport: asyncio.WriteTransport | None = None
        self._waiting: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self._transport = transport
        self._server._connections.add(self)
        loop = asyncio.get_running_loop()
        self._waiting = loop.call_later(
            HELLO_TIMEOUT_S, self._end_with_error, "no Hello was received"
        )

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._server._buffer

    def buffer_updated(self, nbytes: int) -> None:
        try:
            messages = self._frames.feed(self._server._buffer[:nbytes])
            for message in messages:
                if self._transport is None:
                    return
                self._take(message)
        except UNDECODABLE as error:
            self._end_with_error(str(error))
        except Exception as error:
            _log.exception("a worker's message could not be handled")
            self.end(f"{type(error).__name__}: {error}")

    def connection_lost(self, error: Exception | None) -> None:
        self.end("")

    def end(self, reason: str) -> None:
        """Close the connection and report ``reason``, which is empty for a normal close. Idempotent."""
        transport, self._transport = self._transport, None
        if transport is None:
            return
        if self._waiting is not None:
            self._waiting.cancel()
        transport.close()
        self._server._connections.discard(self)
        if self._link is not None:
            self._server._closed(self._link, reason)

    def _end_with_error(self, reason: str) -> None:
        _log.warning("a worker's control connection was closed: %s", reason)
        self.end(reason)

    def _take(self, message: FromWorker) -> None:
        if self._link is not None:
            self._server._received(self._link.worker, message)
        elif isinstance(message, Hello):
            self._meet(message)
        else:
            self._end_with_error(f"expected Hello, got {type(message).__name__}")

    def _meet(self, hello: Hello) -> None:
        assert self._transport is not None
        assert self._waiting is not None
        self._waiting.cancel()
        link = WorkerLink(hello, self._transport)
        if self._server._connected(link):
            self._link = link
        else:
            _log.info(
                "worker %s (pid %d) is no longer assigned to this node", link.worker, link.pid
            )
            self.end("")
