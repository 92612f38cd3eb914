"""The messages and limits that all request channels between nodes have in common."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta, Struct

CHUNK_BYTES = 512 * 1024
"""Most bytes that one ``Read`` may ask for, so that a report waits behind a few of these at most."""
MAX_PROBLEM_CHARS = 400
Number = Annotated[int, Meta(ge=0, le=2**62)]
Size = Annotated[int, Meta(ge=0, le=2**62)]
Node = Annotated[str, Meta(min_length=1, max_length=255)]
Problem = Annotated[str, Meta(max_length=4 * MAX_PROBLEM_CHARS)]


class Working(Struct, frozen=True, array_like=True, tag=6):
    """What was asked for is under way."""

    number: Number
    come_bytes: Size = 0
    """For a ``Keep`` only: file bytes that the sender has received since it started. If this stops
    growing, it is stalled."""


class Kept(Struct, frozen=True, array_like=True, tag=7):
    """The copy is there, verified and durable."""

    number: Number


class Failed(Struct, frozen=True, array_like=True, tag=8):
    """What was asked for could not be done."""

    number: Number
    problem: Problem


_encoder = msgspec.msgpack.Encoder()


def encode(message: Struct) -> bytes:
    """The body of a frame."""
    return _encoder.encode(message)
