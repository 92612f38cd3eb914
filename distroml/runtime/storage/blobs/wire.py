"""Messages between nodes about blobs. Any message may be lost, duplicated or delayed.

Transfers are pull-based like those of checkpoints, and share ``Working``, ``Kept`` and ``Failed`` with them. They use a
separate channel, whose frames nodes of older versions ignore.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.common.decoders import MsgpackDecoder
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
"""The most byte ranges in one ``Read``. Their total size is limited to ``CHUNK_BYTES``."""

Name = Annotated[str, Meta(pattern=NAME_PATTERN)]


class Piece(Struct, frozen=True, array_like=True):
    """A byte range of a blob, which may cover all of it."""

    name: Name
    offset: Size
    length: Size


class Have(Struct, frozen=True, array_like=True, tag=1):
    """A query for whether a peer has a blob."""

    number: Number
    name: Name
    whole: bool
    """Whether the blob is a tree that counts as present only if all of its blobs are."""


class Holds(Struct, frozen=True, array_like=True, tag=2):
    number: Number
    size_bytes: Size | None
    """The blob's size, or None if the peer does not have it."""


class Read(Struct, frozen=True, array_like=True, tag=3):
    """A request for byte ranges of blobs."""

    number: Number
    pieces: Annotated[tuple[Piece, ...], Meta(max_length=MAX_PIECES)]

    def __post_init__(self) -> None:
        if sum(piece.length for piece in self.pieces) > CHUNK_BYTES:
            raise ValueError(f"more than {CHUNK_BYTES} bytes are asked for")


class Parts(Struct, frozen=True, array_like=True, tag=4):
    """The response to ``Read``: the bytes of each requested range, or None if its blob is missing."""

    number: Number
    data: Annotated[list[bytes | None], Meta(max_length=MAX_PIECES)]


class Keep(Struct, frozen=True, array_like=True, tag=5):
    """A request to store a tree with all of its blobs, fetching whatever is missing."""

    number: Number
    tree: Name
    source: Node | None
    """The node to fetch from first."""


class VerifyCopy(Struct, frozen=True, array_like=True, tag=9):
    """A request to verify a blob that served wrong bytes, and delete it if damaged. It has no response."""

    name: Name


Request = Have | Read | Keep | VerifyCopy
Message = Request | Holds | Parts | Working | Kept | Failed

_decoder: MsgpackDecoder[Message] = MsgpackDecoder(Message)


def decode(body: bytes) -> Message:
    """Parse the message in a frame. Raises ``ValueError`` if it is invalid."""
    try:
        return _decoder.decode(body)
    except UNDECODABLE as error:
        raise ValueError(f"it is not a message about blobs: {error}") from None
