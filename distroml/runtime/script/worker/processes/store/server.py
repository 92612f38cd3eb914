"""Serves a store's clients from a thread of the worker."""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import Final, cast

from distroml.common.host import open_files
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.worker.processes.store.contents import Contents
from distroml.runtime.script.worker.processes.store.wire import RequestReader, UnknownQuery

BACKLOG: Final = 4096
READ_BYTES: Final = 256 * 1024
CLOSE_TIMEOUT_S: Final = 5.0


class StoreServer:
    """A ``TCPStore`` server that runs on a background thread. It takes ownership of ``listener``.

    It raises this process's limit on open files, since each rank connects several times.
    """

    def __init__(self, listener: socket.socket) -> None:
        open_files.raise_limit()
        self.port: int = listener.getsockname()[1]
        self.is_outdated = False
        """Whether a client has sent a query that only a newer server knows."""
        self.contents = Contents()
        self.transports: set[asyncio.Transport] = set()
        self.buffer = memoryview(bytearray(READ_BYTES))
        self._closing = asyncio.Event()
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(
            target=self._run, args=(listener,), name="store", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Free the port and disconnect all clients, whose waits then fail."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self, listener: socket.socket) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve(listener))

    async def _serve(self, listener: socket.socket) -> None:
        server = await self._loop.create_server(
            lambda: _Connection(self), sock=listener, backlog=BACKLOG
        )
        await self._closing.wait()
        self._loop.remove_reader(listener)
        # Clients that were accepted just now have no transport yet.
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
        server.close()
        for transport in list(self.transports):
            transport.abort()


class _Connection(asyncio.BufferedProtocol):
    _transport: asyncio.Transport

    def __init__(self, server: StoreServer) -> None:
        self._server = server
        self._reader = RequestReader()

    def reply(self, data: bytes, /) -> None:
        self._transport.write(data)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._server.transports.add(self._transport)
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def connection_lost(self, error: Exception | None) -> None:
        self._server.transports.discard(self._transport)
        self._server.contents.forget(self)

    def pause_writing(self) -> None:
        self._transport.pause_reading()  # bounds the replies that a client leaves unread

    def resume_writing(self) -> None:
        self._transport.resume_reading()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._server.buffer

    def buffer_updated(self, nbytes: int) -> None:
        server = self._server
        try:
            for request in self._reader.feed(bytes(server.buffer[:nbytes])):
                server.contents.answer(self, request)
        except UnknownQuery as error:
            if not server.is_outdated:
                say(
                    f"distroml: the script's torch has sent its store {error}, which this version of DistroML does not "
                    "know. From the next restart on, the script of rank 0 hosts the store."
                )
            server.is_outdated = True
            self._transport.abort()
        except ValueError:
            self._transport.abort()
