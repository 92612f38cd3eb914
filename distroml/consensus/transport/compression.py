"""Zstandard compression of large frames that go to many nodes, from feature level 14 on.

A compressed frame is a MessagePack extension, which distinguishes it from ordinary messages.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.msgpack import Ext

from distroml.common.decoders import MsgpackDecoder

FROM_BYTES: Final = 4 * 1024
MAX_CONTENT_BYTES: Final = 4 * 1024 * 1024
_ZSTANDARD: Final = 1
_EFFORT: Final = 3
"""The compression level, Zstandard's default. Lower levels miss the near repeats in Gloo's keys."""
_EXTENSIONS: Final = frozenset({0xC7, 0xC8, 0xC9, *range(0xD4, 0xD9)})

_decoder: Final = MsgpackDecoder(Ext)


def compressed(body: bytes) -> bytes:
    """Compress an encoded message, or return it unchanged if it is small or would not shrink."""
    if len(body) < FROM_BYTES:
        return body
    import zstandard  # most nodes never need it

    return min(body, msgspec.msgpack.encode(Ext(_ZSTANDARD, zstandard.compress(body, _EFFORT))), key=len)  # fmt: skip


def decompressed(frame: bytes) -> bytes:
    """Decompress a frame if it is compressed. Raises ValueError if it is damaged or too large."""
    extension = extension_in(frame)
    if extension is None or extension.code != _ZSTANDARD:
        return frame
    import zstandard

    data = bytes(extension.data)
    try:
        if not 0 <= zstandard.frame_content_size(data) <= MAX_CONTENT_BYTES:
            raise ValueError("its content is too large, or of unknown size")
        return zstandard.ZstdDecompressor().decompress(data, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from None


def extension_in(frame: bytes) -> Ext | None:
    """Decode a frame that is a MessagePack extension, or return None. Raises ValueError if damaged."""
    return _decoder.decode(frame) if frame and frame[0] in _EXTENSIONS else None
