"""Encoding of rendezvous keys and compressed frames on the report channel, from level 14. Pure."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct
from msgspec.msgpack import Ext

from distroml.common.decoders import MsgpackDecoder
from distroml.consensus.transport.compression import compressed, decompressed, extension_in
from distroml.errors import UNDECODABLE

_KEYS: Final = 2
"""The MessagePack extension code of a ``Keys`` frame."""


class Keys(Struct, frozen=True, array_like=True):
    """Rendezvous keys of ranks on other learners."""

    run_id: str
    generation: int
    keys: dict[str, bytes]


_keys: Final = MsgpackDecoder(Keys)


def frame_of(keys: Keys) -> bytes:
    return compressed(msgspec.msgpack.encode(Ext(_KEYS, msgspec.msgpack.encode(keys))))


def content_of(frame: bytes) -> bytes | Keys | None:
    """Decompress a frame and return its encoded reports or its keys; None if it is invalid."""
    try:
        body = decompressed(frame)
        extension = extension_in(body)
        if extension is None:
            return body
        return _keys.decode(extension.data) if extension.code == _KEYS else None
    except UNDECODABLE:
        return None
