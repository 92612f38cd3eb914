"""Messages between nodes about dataset chunks. Any message may be lost, duplicated or delayed."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

from msgspec import Meta, Struct

from distroml.common.decoders import MsgpackDecoder
from distroml.errors import UNDECODABLE
from distroml.runtime.storage.peers.messages import CHUNK_BYTES, Failed, Number, Size, Working

MAX_HASHES = 1024
"""The maximum number of hashes in one ``Have`` request."""

Hash = Annotated[bytes, Meta(min_length=16, max_length=16)]


class Stage(IntEnum):
    """A node's progress in obtaining a chunk."""

    NONE = 0
    """The node does not have the chunk, and is not currently about to fetch it from the bucket."""
    LOOKING = 1
    """The node is querying its peers, and will fetch the chunk from the bucket if none has it."""
    FETCHING = 2
    HELD = 3


class Have(Struct, frozen=True, array_like=True, tag=1):
    """A request for a peer's progress (``Stage``) in obtaining each of several chunks."""

    number: Number
    hashes: Annotated[tuple[Hash, ...], Meta(max_length=MAX_HASHES)]


class Stages(Struct, frozen=True, array_like=True, tag=2):
    number: Number
    stages: Annotated[tuple[Stage, ...], Meta(max_length=MAX_HASHES)]


class Read(Struct, frozen=True, array_like=True, tag=3):
    """A request for a byte range of a chunk in a peer's cache."""

    number: Number
    hash: Hash
    offset: Size
    length: Annotated[int, Meta(ge=0, le=CHUNK_BYTES)]


class Part(Struct, frozen=True, array_like=True, tag=4):
    number: Number
    data: Annotated[bytes, Meta(max_length=CHUNK_BYTES)] | None
    """The requested bytes, or None if the peer no longer has the chunk or is too busy."""


Question = Have | Read
Message = Question | Stages | Part | Working | Failed

_decoder: MsgpackDecoder[Message] = MsgpackDecoder(Message)


def decode(body: bytes) -> Message:
    """Decode the message in a frame. Raise ``ValueError`` if it is invalid."""
    try:
        return _decoder.decode(body)
    except UNDECODABLE as error:
        raise ValueError(f"it is not a message about chunks: {error}") from None
