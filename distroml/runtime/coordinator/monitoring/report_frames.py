"""What travels on the channel of reports from level 14 on, beside plain reports: rendezvous keys, and compressed frames.

Pure. Both are MessagePack extensions, so their first byte tells them from a report or a list of reports.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct
from msgspec.msgpack import Ext

from distroml.errors import UNDECODABLE

LEVEL: Final = 14
COMPRESS_FROM_BYTES: Final = 16 * 1024
"""Gloo's key of one rank has 8 bytes for each other rank, and is nearly the same on all of them."""
MAX_CONTENT_BYTES: Final = 4 * 1024 * 1024
_ZSTANDARD, _KEYS = 1, 2
_EXTENSIONS: Final = frozenset({0xC7, 0xC8, 0xC9, *range(0xD4, 0xD9)})


class Keys(Struct, frozen=True, array_like=True):
    """Rendezvous keys of ranks on other learners."""

    run_id: str
    generation: int
    keys: dict[str, bytes]


_extensions: Final = msgspec.msgpack.Decoder(Ext)
_keys: Final = msgspec.msgpack.Decoder(Keys)


def compressed(body: bytes) -> bytes:
    """The frame for an encoded message; a small one stays as it is."""
    if len(body) < COMPRESS_FROM_BYTES:
        return body
    import zstandard  # small clusters never need it

    return msgspec.msgpack.encode(Ext(_ZSTANDARD, zstandard.compress(body, level=1)))


def frame_of(keys: Keys) -> bytes:
    return compressed(msgspec.msgpack.encode(Ext(_KEYS, msgspec.msgpack.encode(keys))))


def content_of(frame: bytes) -> bytes | Keys | None:
    """Encoded reports, or keys; None for a frame that no node sends."""
    try:
        extension = _extension_in(frame)
        if extension is not None and extension.code == _ZSTANDARD:
            frame = _decompressed(bytes(extension.data))
            extension = _extension_in(frame)
        if extension is None:
            return frame
        return _keys.decode(extension.data) if extension.code == _KEYS else None
    except UNDECODABLE:
        return None


def _extension_in(frame: bytes) -> Ext | None:
    return _extensions.decode(frame) if frame and frame[0] in _EXTENSIONS else None


def _decompressed(data: bytes) -> bytes:
    import zstandard

    try:
        if not 0 <= zstandard.frame_content_size(data) <= MAX_CONTENT_BYTES:
            raise ValueError("its content is too large, or of unknown size")
        return zstandard.ZstdDecompressor().decompress(data, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from None
