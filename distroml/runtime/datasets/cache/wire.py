"""The dataset protocol between a job's processes and their node, over a blocking Unix socket.

A frame consists of two lengths, a message and a raw payload. A listing gets several responses, and every other request
gets one. All requests are idempotent.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import decode_msgpack
from distroml.errors import UNDECODABLE
from distroml.model.datasets.dataset import PathPin

MAX_MESSAGE_BYTES = 64 * 1024
MAX_READ_BYTES = 32 * 1024**2
MAX_WRITE_BYTES = 1024**3
MAX_LISTING_BYTES = 64 * 1024**2

_LENGTHS = struct.Struct(">IQ")
_Size = Annotated[int, Meta(ge=0, le=2**62)]
_Hex = Annotated[str, Meta(pattern=r"^[0-9a-f]{1,64}\Z")]
_M = TypeVar("_M")


class _Message(Struct, frozen=True, array_like=True):
    pass


class Pinned(_Message, frozen=True, tag=1):
    """A request for the dataset versions that the job trains on."""


class Resolve(_Message, frozen=True, tag=2):
    reference: str


class IndexOf(_Message, frozen=True, tag=3):
    reference: str


class Fetch(_Message, frozen=True, tag=4):
    """A request for a chunk. The node uses its fields only to look the chunk up in its own index."""

    reference: str
    file: str
    offset: _Size
    hash: bytes


class List(_Message, frozen=True, tag=5):
    url: str
    with_stamps: bool = False
    """Whether to include each file's change stamp. An older process, which may outlive its node, cannot decode stamps.
    """


class Read(_Message, frozen=True, tag=6):
    url: str
    name: str
    offset: _Size
    length: Annotated[int, Meta(ge=0, le=MAX_READ_BYTES)]


class Write(_Message, frozen=True, tag=7):
    """A request to write the frame's payload to a file."""

    url: str
    name: str


class Lineage(_Message, frozen=True, tag=8):
    """A request for the training datasets of the earlier jobs that this job's weights come from."""


class PreviousScans(_Message, frozen=True, tag=9):
    """A request for the file scans of the dataset version that this registration job builds on."""


class PinOf(_Message, frozen=True, tag=10):
    """A request for the ``PinState`` of a path. The response is None if paths cannot be pinned."""

    key: _Hex


class PinnedFiles(_Message, frozen=True, tag=11):
    """A request for the list of files that the job has pinned for a path."""

    key: _Hex


class PinFiles(_Message, frozen=True, tag=12):
    """A request to pin the files found at a path. The fields match ``PathPin``, and the payload is the file list."""

    key: _Hex
    digest: _Hex
    generation: _Size
    opens: _Size


class PinState(Struct, frozen=True, kw_only=True):
    """The record of which files a job pinned at a path, together with the job's current generation."""

    pin: PathPin | None
    applies: bool
    """Whether the process must read the pinned files instead of the path's current contents."""
    generation: int
    formed_at: float


Request = (
    Pinned
    | Resolve
    | IndexOf
    | Fetch
    | List
    | Read
    | Write
    | Lineage
    | PreviousScans
    | PinOf
    | PinnedFiles
    | PinFiles
)


class Envelope(_Message, frozen=True):
    job_id: str
    question: Request


class Reply(_Message, frozen=True):
    """The header of a response. The requested data follows as the frame's payload."""

    file_bytes: _Size = 0
    more: bool = False
    """Whether another response follows."""
    problem: str = ""
    """The slug of the error's type, or an empty string on success."""
    detail: str = ""


def send(connection: socket.socket, message: Struct, data: bytes = b"") -> None:
    encoded = msgspec.msgpack.encode(message)
    connection.sendall(_LENGTHS.pack(len(encoded), len(data)) + encoded, socket.MSG_NOSIGNAL)
    if data:
        connection.sendall(data, socket.MSG_NOSIGNAL)


def receive(connection: socket.socket, kind: type[_M]) -> tuple[_M, int]:
    """Receive a message, and return it with the size of its unread payload.

    Raises ``OSError`` if the connection fails or the message is invalid.
    """
    message_bytes, data_bytes = _LENGTHS.unpack(exactly(connection, _LENGTHS.size))
    if message_bytes > MAX_MESSAGE_BYTES:
        raise ConnectionAbortedError(f"a message has {message_bytes} bytes")
    try:
        return decode_msgpack(exactly(connection, message_bytes), type=kind), data_bytes
    except UNDECODABLE as error:
        raise ConnectionAbortedError(f"a message cannot be read: {error}") from None


def exactly(connection: socket.socket, size_bytes: int) -> bytes:
    """Receive exactly ``size_bytes`` bytes, or raise ``ConnectionResetError`` if the connection closes first."""
    pieces = []
    while size_bytes > 0:
        if not (piece := connection.recv(min(size_bytes, MAX_READ_BYTES), socket.MSG_WAITALL)):
            raise ConnectionResetError("the connection was closed")
        pieces.append(piece)
        size_bytes -= len(piece)
    return b"".join(pieces)


def reader(connection: socket.socket, size_bytes: int) -> Callable[[int], bytes]:
    """Return a file-like ``read`` function over the next ``size_bytes`` bytes of the connection."""

    def read(wanted_bytes: int) -> bytes:
        nonlocal size_bytes
        part = exactly(connection, min(wanted_bytes, size_bytes))
        size_bytes -= len(part)
        return part

    return read


def limit_waits(connection: socket.socket, limit_s: int) -> None:
    """Set kernel-level send and receive timeouts, which raise ``BlockingIOError``.

    With Python's own socket timeout, transferring a chunk would take many system calls.
    """
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        connection.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", limit_s, 0))
