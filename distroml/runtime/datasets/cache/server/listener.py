"""The Unix socket server for dataset requests. It handles only connections and framing.

Each connection has a thread, so disks, stores and the copying of chunks stay out of the event loop that runs Raft.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
from collections import Counter
from collections.abc import Callable, Generator
from pathlib import Path

from distroml.common.host.isolation.users import peer_of
from distroml.common.text.shortening import shortened
from distroml.errors import DataAway, DistroMLError, FilesAway, Unavailable
from distroml.runtime.datasets.cache import wire
from distroml.runtime.datasets.cache.wire import Envelope, Reply

MAX_CONNECTIONS = 1024
"""The connection limit per Unix user. Excess connections are closed, and their clients retry."""
IDLE_S = 30
ACCEPT_PAUSE_S = 0.1
MAX_DETAIL_BYTES = 4096

_log = logging.getLogger(__name__)


class Body:
    """The payload of a request, left unread in the socket until the request is authorized."""

    def __init__(self, connection: socket.socket, size_bytes: int) -> None:
        self._connection, self.size_bytes = connection, size_bytes

    def take(self) -> bytes:
        size_bytes, self.size_bytes = self.size_bytes, 0
        return wire.exactly(self._connection, size_bytes)

    def discard(self) -> None:
        while self.size_bytes:
            piece_bytes = min(self.size_bytes, wire.MAX_MESSAGE_BYTES)
            self.size_bytes -= len(wire.exactly(self._connection, piece_bytes))


Replies = Generator[tuple[Reply, bytes], None, None]


class ChunkServer:
    """A Unix socket server that serves each connection in its own thread.

    Args:
        handle: a blocking callback that takes a request, the sender's uid and the body, and yields the responses.
    """

    def __init__(
        self, path: Path, mode: int, handle: Callable[[Envelope, int, Body], Replies]
    ) -> None:
        self.path, self._mode, self._handle = path, mode, handle
        self._stopped = threading.Event()
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._by_user: Counter[int] = Counter()

    def start(self) -> None:
        """Bind the socket and start accepting connections. Raise ``OSError`` if the socket cannot be created."""
        self.path.unlink(missing_ok=True)
        with contextlib.ExitStack() as stack:
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(str(self.path))
            self.path.chmod(self._mode)
            listener.listen(MAX_CONNECTIONS)
            stack.pop_all()
        self._open.add(listener)
        threading.Thread(target=self._accept, args=(listener,), name="chunks", daemon=True).start()

    def stop(self) -> None:
        """Shut down all sockets to wake their threads, without joining the threads."""
        self._stopped.set()
        with self._lock:
            for sock in self._open:
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)
        self.path.unlink(missing_ok=True)

    def _accept(self, listener: socket.socket) -> None:
        while not self._stopped.is_set():
            try:
                self._admit(listener.accept()[0])
            except (OSError, RuntimeError):  # no descriptors or threads are left, for now
                self._stopped.wait(ACCEPT_PAUSE_S)
        with self._lock, listener:
            self._open.discard(listener)

    def _admit(self, connection: socket.socket) -> None:
        uid = peer_of(connection).uid
        with self._lock, contextlib.ExitStack() as stack:
            stack.enter_context(connection)
            if self._by_user[uid] < MAX_CONNECTIONS and not self._stopped.is_set():
                args = (connection, uid)
                threading.Thread(target=self._serve, args=args, name="chunks", daemon=True).start()
                self._open.add(connection)
                self._by_user[uid] += 1
                stack.pop_all()

    def _serve(self, connection: socket.socket, uid: int) -> None:
        try:
            with contextlib.suppress(OSError):
                wire.limit_waits(connection, IDLE_S)
                while True:
                    envelope, size_bytes = wire.receive(connection, Envelope)
                    if size_bytes > wire.MAX_WRITE_BYTES:
                        return
                    self._respond(connection, envelope, uid, Body(connection, size_bytes))
        finally:
            with self._lock, connection:
                self._open.discard(connection)
                self._by_user[uid] -= 1

    def _respond(self, connection: socket.socket, envelope: Envelope, uid: int, body: Body) -> None:
        try:
            with contextlib.closing(self._handle(envelope, uid, body)) as replies:
                for reply, data in replies:
                    body.discard()
                    wire.send(connection, reply, data)
            return
        except OSError:
            raise
        except DistroMLError as error:
            is_transient = isinstance(error, FilesAway | Unavailable)
            slug, detail = DataAway.slug if is_transient else error.slug, error.detail
        except Exception as error:
            _log.exception("datasets: a request of job %s failed", envelope.job_id)
            slug, detail = DistroMLError.slug, f"{type(error).__name__} in the node; see its log."
        body.discard()
        wire.send(connection, Reply(problem=slug, detail=shortened(detail, MAX_DETAIL_BYTES)))
