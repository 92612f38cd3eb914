"""The workers' service that holds a node's memory snapshots open while its scripts restart.

The files are anonymous, so the kernel frees them when the job's last worker on the node exits, however that happens. A
script passes their descriptors to all workers of its node, and the next script requests them.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from distroml.errors import UNDECODABLE
from distroml.runtime.script.memory.plans import Seat

MAX_FILES: Final = 250
"""The limit on descriptors per message. Linux allows 253."""
MAX_MESSAGE_BYTES: Final = 192 * 1024
TIMEOUT_S: Final = 60.0


class Keeper:
    """A worker's background server that holds the descriptors of memory snapshots.

    It listens on a socket in ``directory``. If that cannot be created, scripts run without snapshots.
    """

    def __init__(self, directory: Path, worker: int) -> None:
        self.seat: Callable[[], Seat | None] = lambda: None
        """A callback that returns the rank's identity and topology (``Seat``) in this generation.

        It is lazy, because few scripts need the result.
        """
        self._files: list[int] = []
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with contextlib.suppress(OSError):
            directory.mkdir(0o700, parents=True, exist_ok=True)
            with _short_path(directory) as short:
                self._listener.bind(f"{short}/{worker}")
            self._listener.listen(socket.SOMAXCONN)
            threading.Thread(target=self._serve, name="snapshot-keeper", daemon=True).start()

    def _serve(self) -> None:
        while True:
            with contextlib.suppress(OSError), self._listener.accept()[0] as client:
                client.settimeout(TIMEOUT_S)
                request, files = _receive(client)
                if request == b"keep":
                    files, self._files = self._files, files
                    _close(files)
                    client.send(b"kept")
                else:
                    _close(files)
                    socket.send_fds(client, [msgspec.msgpack.encode(self.seat())], self._files)


def ask(directory: Path, rank: int) -> tuple[Seat | None, list[int]]:
    """Query the node's workers for a rank's identity and topology (``Seat``), and for their snapshot files.

    The files are returned as descriptors, in the same order for all ranks.
    """
    seats: list[Seat] = []
    files: dict[int, int] = {}
    for keeper in _keepers(directory):
        with contextlib.suppress(OSError, *UNDECODABLE):
            keeper.send(b"ask")
            reply, descriptors = _receive(keeper)
            _close([fd for fd in descriptors if files.setdefault(os.fstat(fd).st_ino, fd) != fd])
            if (seat := msgspec.msgpack.decode(reply, type=Seat | None)) and seat.rank == rank:
                seats.append(seat)
    newest = max(seats, key=lambda seat: seat.generation, default=None)
    return newest, [files[inode] for inode in sorted(files)]


def hand_over(directory: Path, files: Sequence[int]) -> None:
    """Make all workers of the node hold these files open, and close any others."""
    for keeper in _keepers(directory):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            socket.send_fds(keeper, [b"keep"], files)
            keeper.recv(MAX_MESSAGE_BYTES)


def _keepers(directory: Path) -> Iterator[socket.socket]:
    """Connect to each living worker in turn."""
    with contextlib.suppress(FileNotFoundError), _short_path(directory) as short:
        for name in os.listdir(short):
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as keeper:
                keeper.settimeout(TIMEOUT_S)
                if keeper.connect_ex(f"{short}/{name}") == 0:
                    yield keeper


@contextlib.contextmanager
def _short_path(directory: Path) -> Iterator[str]:
    """Yield a name of the directory that fits into a socket's address."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def _receive(connection: socket.socket) -> tuple[bytes, list[int]]:
    message, files, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, MAX_FILES)
    for descriptor in files:
        os.set_inheritable(descriptor, False)
    return message, files


def _close(files: Sequence[int]) -> None:
    for descriptor in files:
        os.close(descriptor)
