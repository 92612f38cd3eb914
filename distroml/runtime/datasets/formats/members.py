"""Decodes values that are stored as separate files, such as tar members, according to their extensions."""

from __future__ import annotations

import gzip
import io
import json
import zipfile
import zlib
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from distroml.common.decoders import decode_json, decode_msgpack
from distroml.runtime.datasets.formats import detection, pictures
from distroml.runtime.datasets.formats.arrays import array_of
from distroml.runtime.datasets.formats.tally import Broken

MAX_UNPACKED_BYTES = 2**30
"""The maximum decompressed size of an individually compressed value."""
UNDECODABLE_VALUE: Final = (
    *(ValueError, RecursionError, EOFError, NotImplementedError, msgspec.DecodeError),
    *(zlib.error, gzip.BadGzipFile, zipfile.BadZipFile),
)
"""The exceptions that decoders raise for corrupt data."""
_REMEMBERED_EXTENSIONS = 1024


class Codec(NamedTuple):
    type: str
    decode: Callable[[bytes], Any]
    check: Callable[[bytes], object] | None = None
    """A validator that raises the same errors as ``decode`` but is faster."""


def json_of(data: bytes) -> Any:
    try:
        return decode_json(data)
    except msgspec.DecodeError:
        # Unlike msgspec, the standard library accepts NaN and byte-order marks.
        return json.loads(data)


def _arrays_of(data: bytes) -> dict[str, Any]:
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        _refuse_huge(sum(member.file_size for member in archive.infolist()))
        return {
            name.removesuffix(".npy"): array_of(archive.read(name)) for name in archive.namelist()
        }


def _unzipped(data: bytes) -> bytes:
    with gzip.GzipFile(fileobj=io.BytesIO(data)) as stream:
        parts: list[bytes] = []
        while part := stream.read(2**20):
            parts.append(part)
            _refuse_huge(len(parts) * 2**20)
    return b"".join(parts)


def _refuse_huge(size_bytes: int) -> None:
    if size_bytes > MAX_UNPACKED_BYTES:
        raise Broken(f"it unpacks to more than {MAX_UNPACKED_BYTES:,} bytes")


BYTES: Final = Codec("bytes", bytes)
TEXT: Final = Codec("string", bytes.decode)
JSON: Final = Codec("json", json_of)
IMAGE: Final = Codec("image", pictures.pixels_of, pictures.check)
_CODECS = {
    **dict.fromkeys(("txt", "text", "transcript"), TEXT),
    **dict.fromkeys(("cls", "cls2", "index", "inx", "id"), Codec("int64", int)),
    **dict.fromkeys(("json", "jsn"), JSON),
    **dict.fromkeys(("mp", "msg", "msgpack"), Codec("msgpack", decode_msgpack)),
    **dict.fromkeys((suffix[1:] for suffix in detection.SUFFIXES["images"]), IMAGE),
    "npy": Codec("array", array_of),
    "npz": Codec("arrays", _arrays_of),
}


@lru_cache(_REMEMBERED_EXTENSIONS)
def codec_of(extension: str) -> Codec:
    """Return the codec for the last part of an extension like ``left.jpg``. Pickles and unknown types stay bytes."""
    rest, _, last = extension.rpartition(".")
    if last == "gz" and rest:
        inner = codec_of(rest)
        return Codec(inner.type, lambda data: inner.decode(_unzipped(data)))
    return _CODECS.get(last, BYTES)
