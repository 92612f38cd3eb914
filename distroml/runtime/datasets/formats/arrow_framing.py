"""Locates the messages in Arrow IPC data, since pyarrow does not expose their offsets."""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterator
from functools import partial
from typing import BinaryIO, Final, NamedTuple

from distroml.runtime.datasets.formats.tally import Broken, read_exactly

FILE_MAGIC: Final = b"ARROW1"
TAIL_BYTES: Final = 4 + len(FILE_MAGIC)
"""The size of the trailer after a file's footer: the footer's length and the magic string."""
SCHEMA, DICTIONARY, BATCH = 1, 2, 3
_DICTIONARIES, _BATCHES = 2, 3
"""Field numbers in the footer's FlatBuffer table."""
_CONTINUATION = b"\xff\xff\xff\xff"
_BLOCK = struct.Struct("<QI4xQ")


class Message(NamedTuple):
    kind: int
    offset: int
    data: bytes


def messages(stream: BinaryIO, at: int, end: int) -> Iterator[Message]:
    """Yield the IPC messages between two byte offsets.

    A message consists of a length prefix, metadata that includes the body's size, and the body.
    """
    first = at
    while at < end:
        data = read_exactly(stream, at, 4)
        if data == _CONTINUATION:  # since Arrow 0.15
            data += read_exactly(stream, at + 4, 4)
        if not (length := int.from_bytes(data[-4:], "little")):
            if at > first and any(read_exactly(stream, at, min(end - at, 64))[len(data) :]):
                raise Broken("more follows the end of its stream; keep each in a file of its own")
            return
        if at + len(data) + length > end:
            is_arrow = at > first or data.startswith(_CONTINUATION)
            raise Broken("it is cut off" if is_arrow else "it is no Arrow file")
        metadata = read_exactly(stream, at + len(data), length)
        kind, body_bytes = _kind_and_size(metadata, at)
        data += metadata
        if at + len(data) + body_bytes > end:
            raise Broken("it is cut off")
        data += read_exactly(stream, at + len(data), body_bytes)
        yield Message(kind, at, data)
        at += len(data)


def blocks_of(tail: bytes) -> tuple[list[range], list[range]]:
    """Return the byte ranges of a file's dictionaries and record batches, from the footer in ``tail``."""

    def blocks(field: int) -> list[range]:
        entries = (_BLOCK.unpack_from(tail, at) for at in _entries(tail, field))
        return [range(begin, begin + head + body) for begin, head, body in entries]

    try:
        return blocks(_DICTIONARIES), blocks(_BATCHES)
    except struct.error:
        raise Broken("its footer is damaged") from None


def excerpt(file_bytes: int, tail: bytes, offset: int, data: bytes) -> bytes:
    """Build an in-memory Arrow file from the batches in ``data`` and the dictionaries and footer in ``tail``.

    ``offset`` is the position of ``data`` in the original file, whose size is ``file_bytes``. pyarrow would start
    threads to read a file that is not in memory.
    """
    head, footer = FILE_MAGIC + bytes(2), bytearray(tail)
    gap = bytes(-len(data) % 8)
    tail_moves = len(head) + len(data) + len(gap) - (file_bytes - len(tail))
    for at in _entries(tail, _DICTIONARIES):
        struct.pack_into("<Q", footer, at, _number(tail, "Q", at) + tail_moves)
    entries = _entries(tail, _BATCHES)
    first, last = (
        bisect_left(entries, border, key=partial(_number, tail, "Q"))
        for border in (offset, offset + len(data))
    )
    blocks = [_BLOCK.unpack_from(tail, at) for at in entries[first:last]]
    for at, (begin, *sizes) in zip(entries, blocks, strict=False):
        _BLOCK.pack_into(footer, at, begin - offset + len(head), *sizes)
    struct.pack_into("<I", footer, entries.start - 4, len(blocks))
    return b"".join((head, data, gap, footer))


def _entries(tail: bytes, field: int) -> range:
    """Return the offsets in ``tail`` of the footer's dictionary or batch entries, which follow their count."""
    start = len(tail) - TAIL_BYTES - _number(tail, "I", len(tail) - TAIL_BYTES)
    if not (at := _field(tail, field, start)):
        return range(0)
    at += _number(tail, "I", at)
    return range(at + 4, at + 4 + _BLOCK.size * _number(tail, "I", at), _BLOCK.size)


def _kind_and_size(metadata: bytes, at: int) -> tuple[int, int]:
    try:
        kind_at, size_at = _field(metadata, 1), _field(metadata, 3)
        kind = kind_at and _number(metadata, "B", kind_at)
        if kind in (SCHEMA, DICTIONARY, BATCH):
            return kind, size_at and _number(metadata, "Q", size_at)
    except struct.error:
        pass
    raise Broken(f"it has no message of Arrow at byte {at:,}")


def _field(data: bytes, place: int, start: int = 0) -> int:
    """Return the offset of field number ``place`` in the root table of the FlatBuffer at ``start``, or 0 if unset."""
    table = start + _number(data, "I", start)
    vtable = table - _number(data, "i", table)
    is_listed = 4 + 2 * place < _number(data, "H", vtable)
    offset = _number(data, "H", vtable + 4 + 2 * place) if is_listed else 0
    return offset and table + offset


def _number(data: bytes, code: str, offset: int) -> int:
    return int(struct.unpack_from(f"<{code}", data, offset)[0])
