"""The messages and limits that all request channels between nodes have in common."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

CHUNK_BYTES = 512 * 1024
"""Maximum size of one ``Read``, which limits how long file data can delay a report on the same link."""
MAX_PROBLEM_CHARS = 400
Number = Annotated[int, Meta(ge=0, le=2**62)]
Size = Annotated[int, Meta(ge=0, le=2**62)]
Node = Annotated[str, Meta(min_length=1, max_length=255)]
Problem = Annotated[str, Meta(max_length=4 * MAX_PROBLEM_CHARS)]


class Working(Struct, frozen=True, array_like=True, tag=6):
    """A heartbeat that says a request is still being processed."""

    number: Number
    come_bytes: Size = 0
    """File bytes that the sender has received since it started; set only for ``Keep``, to detect stalls."""


class Kept(Struct, frozen=True, array_like=True, tag=7):
    """The response to ``Keep``: the copy is verified and durable."""

    number: Number


class Failed(Struct, frozen=True, array_like=True, tag=8):
    """The response to a request that failed."""

    number: Number
    problem: Problem


_encoder = msgspec.msgpack.Encoder()


def encode(message: Struct) -> bytes:
    """Serialize a message as the body of a frame."""
    return _encoder.encode(message)
