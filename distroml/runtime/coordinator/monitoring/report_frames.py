"""Encoding of rendezvous keys, summaries and compressed frames on the report channel, from level 14. Pure."""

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
_SUMMARY: Final = 3


class Keys(Struct, frozen=True, array_like=True):
    """Rendezvous keys of ranks on other learners."""

    run_id: str
    generation: int
    keys: dict[str, bytes]


class Summary(Struct, frozen=True):
    """A voter's encoded summaries of the active jobs. Only the nodes of a ``distroml-run`` send them."""

    data: bytes


_keys: Final = MsgpackDecoder(Keys)


def frame_of(content: Keys | Summary) -> bytes:
    if isinstance(content, Summary):
        extension = Ext(_SUMMARY, content.data)
    else:
        extension = Ext(_KEYS, msgspec.msgpack.encode(content))
    return compressed(msgspec.msgpack.encode(extension))


def content_of(frame: bytes) -> bytes | Keys | Summary | None:
    """Decompress a frame and return its encoded reports, its keys or its summary; None if it is invalid."""
    try:
        body = decompressed(frame)
        extension = extension_in(body)
        if extension is None:
            return body
        if extension.code == _SUMMARY:
            return Summary(bytes(extension.data))
        return _keys.decode(extension.data) if extension.code == _KEYS else None
    except UNDECODABLE:
        return None
