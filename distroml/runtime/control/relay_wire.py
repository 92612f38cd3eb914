"""Messages between a worker and a script that runs the ``distroml.elastic`` loop.

The script requests each generation with ``Waiting`` and receives exactly one ``Join``. So the worker always knows
whether its script may be active, even if messages cross.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterator
from types import UnionType
from typing import Any, Final

import msgspec
from msgspec import Struct

from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.control.messages import (
    HEADER,
    Abort,
    FrameReader,
    Join,
    Progress,
    Rendezvous,
    RendezvousKeys,
    Stop,
)
from distroml.spec import Compression, Distributed, Topology

ADDRESS_VARIABLE: Final = "DISTROML_RELAY"
READ_BYTES = 65_536


class Waiting(Struct, frozen=True, tag=True, kw_only=True):
    """script -> worker: the script is idle until the next ``Join``."""

    reason: str
    """The reason why the script left its generation, or "" before the first generation."""
    pinned: bool
    """Whether the script may have cached its rank, and so cannot take a different one."""


class Leaving(Struct, frozen=True, tag=True, kw_only=True):
    """script -> worker: the script has left the elastic loop and is now treated as an ordinary script."""


class Restarting(Struct, frozen=True, tag=True, kw_only=True):
    """script -> worker: in-place recovery is impossible, so restart all ranks from their last save."""

    obstacle: Obstacle


class Done(Struct, frozen=True, tag=True, kw_only=True):
    """script -> worker: all ranks have finished their scripts, so killing this one loses nothing."""


class Welcome(Struct, frozen=True, tag=True, kw_only=True):
    """worker -> script: the first message, with the handover path and settings from the job spec."""

    handover_path: str
    """The file in which a script leaves its state for this worker's next script process."""
    workers: int = 1
    distributed: Distributed = Distributed()
    compression: Compression = Compression()
    hang_limit_s: float | None = None
    topology: Topology = Topology()


class HandOver(Struct, frozen=True, tag=True, kw_only=True):
    """worker -> a script that waits: write the state to the handover file, then send ``Leaving``."""


FromScript = Waiting | Leaving | Restarting | Done | Progress | Rendezvous
ToScript = Welcome | Join | Abort | RendezvousKeys | Stop | HandOver


class Channel:
    """One end of a worker-script connection. A disconnect shows only as the end of ``messages``."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._sending = threading.Lock()

    def send(self, message: FromScript | ToScript) -> None:
        """Send a message. Thread-safe."""
        body = msgspec.msgpack.encode(message)
        with self._sending, contextlib.suppress(OSError):
            self._connection.sendall(HEADER.pack(len(body)) + body)

    def messages(self, kind: UnionType) -> Iterator[Any]:
        """Yield incoming messages until either end closes the connection.

        Raises:
            ValueError: a message is not of type ``kind``.
        """
        frames: FrameReader[Any] = FrameReader(kind)
        with contextlib.suppress(OSError):
            while data := self._connection.recv(READ_BYTES):
                yield from frames.feed(data)

    def shut_down(self) -> None:
        """Shut down the connection, and wake any threads that are blocked on it."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)
