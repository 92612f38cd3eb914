"""Messages between nodes about blobs; every message may be lost, duplicated or late.

As with checkpoints, whoever wants bytes asks for them, and ``Working``, ``Kept`` and ``Failed`` are the same. The channel is
another one, whose frames a node of an older version drops unread.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from distroml.errors import UNDECODABLE
from distroml.model.trees import NAME_PATTERN
from distroml.runtime.storage.peers.messages import (
    CHUNK_BYTES,
    Failed,
    Kept,
    Node,
    Number,
    Size,
    Working,
)

MAX_PIECES = 256
"""Most pieces in one ``Read``; together they have ``CHUNK_BYTES`` at most."""

Name = Annotated[str, Meta(pattern=NAME_PATTERN)]


class Piece(Struct, frozen=True, array_like=True):
    """A part of a blob, or all of a small one."""

    name: Name
    offset: Size
    length: Size


class Have(Struct, frozen=True, array_like=True, tag=1):
    """Do you have this blob?"""

    number: Number
    name: Name
    whole: bool
    """It is a tree, and counts only with all of its blobs."""


class Holds(Struct, frozen=True, array_like=True, tag=2):
    number: Number
    size_bytes: Size | None
    """None: no."""


class Read(Struct, frozen=True, array_like=True, tag=3):
    """Send these."""

    number: Number
    pieces: Annotated[tuple[Piece, ...], Meta(max_length=MAX_PIECES)]

    def __post_init__(self) -> None:
        if sum(piece.length for piece in self.pieces) > CHUNK_BYTES:
            raise ValueError(f"more than {CHUNK_BYTES} bytes are asked for")


class Parts(Struct, frozen=True, array_like=True, tag=4):
    """The bytes of each piece, None where its blob is not there."""

    number: Number
    data: Annotated[list[bytes | None], Meta(max_length=MAX_PIECES)]


class Keep(Struct, frozen=True, array_like=True, tag=5):
    """Have this tree with all of its blobs: fetch what is missing."""

    number: Number
    tree: Name
    source: Node | None
    """Whom to ask first."""


class VerifyCopy(Struct, frozen=True, array_like=True, tag=9):
    """The bytes that you sent of this blob were wrong: verify it, and drop it if it is damaged.
    Gets no reply."""

    name: Name


Request = Have | Read | Keep | VerifyCopy
Message = Request | Holds | Parts | Working | Kept | Failed

_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def decode(body: bytes) -> Message:
    """The message in a frame; raises ``ValueError`` if it is invalid."""
    try:
        return _decoder.decode(body)
    except UNDECODABLE as error:
        raise ValueError(f"it is not a message about blobs: {error}") from None
