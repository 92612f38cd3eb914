"""What nodes say to each other about chunks of datasets, and what the processes of jobs ask their node."""

from __future__ import annotations

import contextlib
import socket
import struct
from typing import Final

import msgspec

from distroml.runtime.datasets.cache import wire as link_wire
from distroml.runtime.datasets.cache.server.peers import wire
from distroml.runtime.storage.peers.messages import CHUNK_BYTES
from tests.fuzz.target import Target, caught

_HASH: Final = bytes(range(16))
_FITS_A_SOCKET_BYTES: Final = 32 * 1024


def chunks_message(data: bytes) -> None:
    """Nothing but a hash can be named, and no more be asked for than fits into a frame."""
    match caught(wire.decode, data, ValueError):
        case wire.Have(hashes=hashes):
            assert all(len(one) == len(_HASH) for one in hashes)
        case wire.Read() as read:
            assert len(read.hash) == len(_HASH)
            assert 0 <= read.length <= CHUNK_BYTES


def _messages() -> list[bytes]:
    made = (
        wire.Have(1, (_HASH, _HASH)),
        wire.Stages(1, tuple(wire.Stage)),
        wire.Read(2, _HASH, 0, CHUNK_BYTES),
        wire.Part(2, b"data"),
    )
    return [msgspec.msgpack.encode(one) for one in made]


def data_question(data: bytes) -> None:
    """Check that the input either decodes as a request within the limits or ends the connection."""
    ours, theirs = socket.socketpair()
    with ours, theirs, contextlib.suppress(ConnectionError):
        theirs.sendall(data[:_FITS_A_SOCKET_BYTES])
        theirs.close()
        asked, _ = link_wire.receive(ours, link_wire.Envelope)
        if isinstance(asked.question, link_wire.Read):
            assert 0 <= asked.question.length <= link_wire.MAX_READ_BYTES


def _questions() -> list[bytes]:
    made = (
        link_wire.Pinned(),
        link_wire.Fetch("wiki@1", "a.jsonl", 0, _HASH),
        link_wire.Read("s3://bucket/wiki", "a.jsonl", 0, link_wire.MAX_READ_BYTES),
    )
    encoded = (msgspec.msgpack.encode(link_wire.Envelope("job", one)) for one in made)
    return [struct.pack(">IQ", len(one), 0) + one for one in encoded]


TARGETS: Final = (
    Target("chunks_message", chunks_message, _messages, 1),
    Target("data_question", data_question, _questions, 1),
)
