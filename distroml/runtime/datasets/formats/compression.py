"""Decompression of whole files. The codec is detected from the first bytes, not from the file name."""

from __future__ import annotations

import bz2
import lzma
import re
import zlib
from collections.abc import Callable, Iterator
from typing import Final, Protocol

import zstandard

SUFFIXES: Final = (".gz", ".gzip", ".zst", ".zstd", ".bz2", ".xz")
MAX_UNPACKED_BYTES = 4 * 1024**3
"""The maximum decompressed size of a file, since a worker decodes a compressed file as a single chunk."""

_PIECE_BYTES: Final = 2**20
_ZSTD_FIRST_STEP_BYTES, _ZSTD_STEP_BYTES = 2**7, 2**12
"""The initial and maximum input size per zstd call, which expand to at most 4 and 128 MiB.

zstandard cannot limit its output, so the input size grows only while the output stays small.
"""
_MAX_WINDOW_BYTES: Final = 2**31
"""The window size needed for ``zstd --long=31``, which large public dumps use."""
_MAGIC: Final = {
    "gzip": re.compile(rb"\x1f\x8b\x08[\x00-\x1f]"),
    "zstd": re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18"),
    "bzip2": re.compile(rb"BZh[1-9](?:1AY&SY|\x17rE8P\x90)"),
    "xz": re.compile(rb"\xfd7zXZ\x00"),
}


class Damaged(ValueError):
    """Raised when data cannot be decompressed. The message is a clause to append to the file's name."""


class _Member(Protocol):
    """A decompressor for one of the concatenated streams in a file."""

    @property
    def eof(self) -> bool: ...
    @property
    def needs_input(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: bytes, max_length: int) -> bytes: ...


class _Gzip:
    def __init__(self) -> None:
        self._zlib = zlib.decompressobj(zlib.MAX_WBITS | 16)
        self.eof, self.needs_input, self.unused_data = False, True, b""

    def decompress(self, data: bytes, max_length: int) -> bytes:
        piece = self._zlib.decompress(self._zlib.unconsumed_tail + data, max_length)
        self.eof, self.unused_data = self._zlib.eof, self._zlib.unused_data
        self.needs_input = len(piece) < max_length
        return piece


class _Zstd:
    """A zstd decompressor that detects truncation, which zstandard's own stream reader does not."""

    def __init__(self) -> None:
        self._zstd = zstandard.ZstdDecompressor(max_window_size=_MAX_WINDOW_BYTES).decompressobj()
        self._rest, self._step = memoryview(b""), _ZSTD_FIRST_STEP_BYTES
        self.eof, self.needs_input, self.unused_data = False, True, b""

    def decompress(self, data: bytes, max_length: int) -> bytes:
        rest = memoryview(data) if data else self._rest
        piece = self._zstd.decompress(rest[: self._step])
        self._rest = rest[self._step :]
        is_dense = len(piece) > max_length
        self._step = _ZSTD_FIRST_STEP_BYTES if is_dense else min(2 * self._step, _ZSTD_STEP_BYTES)
        self.eof, self.needs_input = self._zstd.eof, not self._rest
        if self.eof:
            self.unused_data = self._zstd.unused_data + self._rest
        return piece


_MEMBERS: Final[dict[str, Callable[[], _Member]]] = {
    "gzip": _Gzip,
    "zstd": _Zstd,
    "bzip2": bz2.BZ2Decompressor,
    "xz": lambda: lzma.LZMADecompressor(memlimit=_MAX_WINDOW_BYTES),
}


def plain_name(name: str) -> str:
    """Return a file name without its compression suffix."""
    return name[: name.rindex(".")] if name.lower().endswith(SUFFIXES) else name


def codec_of(head: bytes) -> str:
    """Detect the codec from a file's first bytes, or return an empty string if it is uncompressed."""
    return next((codec for codec, magic in _MAGIC.items() if magic.match(head)), "")


def unpacked(codec: str, read: Callable[[int], bytes]) -> Iterator[bytes]:
    """Decompress a file incrementally, taking its input from the stream-like function ``read``.

    Raises:
        Damaged: the file is corrupt, is truncated, or expands to more than ``MAX_UNPACKED_BYTES``.
    """
    size_bytes, data = 0, read(_PIECE_BYTES)
    while data:
        member = _MEMBERS[codec]()
        while not member.eof:
            if member.needs_input and not data and not (data := read(_PIECE_BYTES)):
                raise Damaged(f"it is compressed with {codec}, and cut short")
            try:
                piece, data = member.decompress(data, _PIECE_BYTES), b""
            except (zlib.error, zstandard.ZstdError, lzma.LZMAError, OSError) as error:
                raise Damaged(f"it is compressed with {codec}, and damaged ({error})") from None
            size_bytes += len(piece)
            if size_bytes > MAX_UNPACKED_BYTES:
                raise Damaged(
                    f"unpacked it has more than {MAX_UNPACKED_BYTES:,} bytes, too many to hold at "
                    "once; store it unpacked, or as several files"
                )
            yield piece
        data = member.unused_data.lstrip(b"\0")  # tapes and xz pad with zeros
        while not data and (more := read(_PIECE_BYTES)):
            data = more.lstrip(b"\0")
