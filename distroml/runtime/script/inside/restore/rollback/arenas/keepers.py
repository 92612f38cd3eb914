"""The requests of a script to the workers of its node, which hold its memory snapshots open (``worker.memory.keeper``)."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from distroml.common.decoders import decode_msgpack
from distroml.errors import UNDECODABLE
from distroml.runtime.script.inside.restore.rollback.plans import RankInfo

MAX_FILES: Final = 250
"""The limit on descriptors per message. Linux allows 253."""
MAX_MESSAGE_BYTES: Final = 192 * 1024
TIMEOUT_S: Final = 60.0


def ask(directory: Path, rank: int) -> tuple[RankInfo | None, list[int]]:
    """Query the node's workers for a rank's identity and topology (``RankInfo``), and for their snapshot files.

    The files are returned as descriptors, in the same order for all ranks.
    """
    answers: list[RankInfo] = []
    files: dict[int, int] = {}
    for keeper in _keepers(directory):
        with contextlib.suppress(OSError, *UNDECODABLE):
            keeper.send(b"ask")
            reply, descriptors = receive(keeper)
            close([fd for fd in descriptors if files.setdefault(os.fstat(fd).st_ino, fd) != fd])
            if (answer := decode_msgpack(reply, type=RankInfo | None)) and answer.rank == rank:
                answers.append(answer)
    newest = max(answers, key=lambda answer: answer.generation, default=None)
    return newest, [files[inode] for inode in sorted(files)]


def hand_over(directory: Path, files: Sequence[int]) -> None:
    """Make all workers of the node hold these files open, and close any others."""
    for keeper in _keepers(directory):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            socket.send_fds(keeper, [b"keep"], files)
            keeper.recv(MAX_MESSAGE_BYTES)


def _keepers(directory: Path) -> Iterator[socket.socket]:
    """Connect to each living worker in turn."""
    with contextlib.suppress(FileNotFoundError), short_path(directory) as short:
        for name in os.listdir(short):
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as keeper:
                keeper.settimeout(TIMEOUT_S)
                if keeper.connect_ex(f"{short}/{name}") == 0:
                    yield keeper


@contextlib.contextmanager
def short_path(directory: Path) -> Iterator[str]:
    """Yield a name of the directory that fits into a socket's address."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def receive(connection: socket.socket) -> tuple[bytes, list[int]]:
    message, files, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, MAX_FILES)
    for descriptor in files:
        os.set_inheritable(descriptor, False)
    return message, files


def close(files: Sequence[int]) -> None:
    for descriptor in files:
        os.close(descriptor)
