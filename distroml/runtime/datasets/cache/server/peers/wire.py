"""What nodes say to each other about chunks of datasets; every message may be lost, doubled or late. Pure."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from distroml.errors import UNDECODABLE
from distroml.runtime.storage.peers.messages import CHUNK_BYTES, Failed, Number, Size, Working

MAX_HASHES = 1024
"""In one ``Have``."""

Hash = Annotated[bytes, Meta(min_length=16, max_length=16)]


class Stage(IntEnum):
    """How far a node is with a chunk."""

    NONE = 0
    """It does not have it, and is not going to ask the bucket."""
    LOOKING = 1
    """It is asking other nodes, and will ask the bucket if none has it."""
    FETCHING = 2
    HELD = 3


class Have(Struct, frozen=True, array_like=True, tag=1):
    """How far are you with these?"""

    number: Number
    hashes: Annotated[tuple[Hash, ...], Meta(max_length=MAX_HASHES)]


class Stages(Struct, frozen=True, array_like=True, tag=2):
    number: Number
    stages: Annotated[tuple[Stage, ...], Meta(max_length=MAX_HASHES)]


class Read(Struct, frozen=True, array_like=True, tag=3):
    """Send a part of a chunk from your cache."""

    number: Number
    hash: Hash
    offset: Size
    length: Annotated[int, Meta(ge=0, le=CHUNK_BYTES)]


class Part(Struct, frozen=True, array_like=True, tag=4):
    number: Number
    data: Annotated[bytes, Meta(max_length=CHUNK_BYTES)] | None
    """None: it is gone."""


Question = Have | Read
Message = Question | Stages | Part | Working | Failed

_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def decode(body: bytes) -> Message:
    """The message in a frame; raises ``ValueError`` if it is invalid."""
    try:
        return _decoder.decode(body)
    except UNDECODABLE as error:
        raise ValueError(f"it is not a message about chunks: {error}") from None
