"""Arrow's IPC formats, the stream and the file, which is also Feather v2.

Both are a run of messages. A chunk is some record batches, and all chunks share the schema and the dictionaries before
them. A file that is laid out otherwise, such as with dictionaries between its batches, is one chunk.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, BinaryIO, NamedTuple

import pyarrow as pa

from distroml.datasets import Parsing
from distroml.runtime.datasets.formats import columns, saved, tables
from distroml.runtime.datasets.formats.interface import Chunk, Format, Rows, Scanned, Selection
from distroml.runtime.datasets.formats.splits import refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import Broken, Tally, read_exactly, scan_with
from distroml.runtime.datasets.index import Field

_FILE_MAGIC = b"ARROW1"
_FEATHER_1_MAGIC = b"FEA1"
_CONTINUATION = b"\xff\xff\xff\xff"
_SCHEMA, _DICTIONARY, _BATCH = 1, 2, 3
_OPTIONS = pa.ipc.IpcReadOptions(use_threads=False)


class _Message(NamedTuple):
    kind: int
    offset: int
    data: bytes


class _NotInParts(Exception):
    """The batches of a file cannot be read from what precedes the first one."""


class Arrow:
    name = "arrow"
    options: tuple[str, ...] = ()

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        chosen = saved.data_files(names, read, parsing)
        refuse_mixed_splits(chosen, parsing)
        return Selection(chosen, tables.settings_of(chosen))

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        try:
            return scan_with(partial(_walk, stream), name, stream, parsing)
        except _NotInParts:
            return scan_with(partial(_whole, stream), name, stream, parsing)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        return tables.settled(settings, fields)

    def decode(self, chunk: Chunk) -> Rows:
        return tables.rows_of(_table(chunk.shared + chunk.data), chunk)


def _table(data: bytes) -> pa.Table:
    opened = pa.ipc.open_file if data.startswith(_FILE_MAGIC) else pa.ipc.open_stream
    try:
        return opened(data, options=_OPTIONS).read_all()
    except columns.UNREADABLE as error:
        raise Broken(f"its data are damaged ({error})") from None


def _whole(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    data = read_exactly(stream, 0, size_bytes)
    tables.count(_table(data), tally)
    tally.cut(0, data)


def _walk(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    head = read_exactly(stream, 0, min(size_bytes, 128))
    if head.startswith(_FEATHER_1_MAGIC):
        raise Broken("it is of Feather's first version; write it again with a pyarrow of today")
    if not head.startswith(_FILE_MAGIC):
        _cut_messages(_messages(stream, 0, size_bytes), tally)
        return
    if read_exactly(stream, size_bytes - len(_FILE_MAGIC), len(_FILE_MAGIC)) != _FILE_MAGIC:
        raise Broken("it is cut off, or its writer was not closed: the footer is missing")
    start = len(head) - len(head[len(_FILE_MAGIC) :].lstrip(b"\0"))
    footer_bytes = int.from_bytes(read_exactly(stream, max(size_bytes - 10, 0), 4), "little")
    try:
        _cut_messages(_messages(stream, start, size_bytes - 10 - footer_bytes), tally)
    except Broken:
        # In a file the footer counts, and not every writer makes a proper stream of what is before it.
        raise _NotInParts from None


def _cut_messages(messages: Iterator[_Message], tally: Tally) -> None:
    shared, start, length = b"", 0, 0
    batches: list[_Message] = []
    for message in messages:
        if (message.kind == _SCHEMA) == bool(shared):
            raise Broken("it is no Arrow file")
        if message.kind != _BATCH:
            if batches:
                raise _NotInParts
            start = start if shared else message.offset
            shared += message.data
            continue
        if batches and length + len(message.data) > tally.chunk_bytes:
            _cut(shared, batches, tally)
            batches, length = [], 0
        batches.append(message)
        length += len(message.data)
    if not shared:
        raise Broken("it is no Arrow file")
    if batches:
        _cut(shared, batches, tally)
    tally.share(start, shared)


def _cut(shared: bytes, batches: list[_Message], tally: Tally) -> None:
    data = b"".join(batch.data for batch in batches)
    tables.count(_table(shared + data), tally)
    tally.cut(batches[0].offset, data)


def _messages(stream: BinaryIO, at: int, end: int) -> Iterator[_Message]:
    """Each has its length, a description that says how long its body is, and that body."""
    first = at
    while at < end:
        data = read_exactly(stream, at, 4)
        if data == _CONTINUATION:  # since Arrow 0.15
            data += read_exactly(stream, at + 4, 4)
        length = int.from_bytes(data[-4:], "little")
        if not length:
            if at > first and at + len(data) < end:
                _refuse_more(stream, at + len(data), end)
            return
        if at + len(data) + length > end:
            is_arrow = at > first or data.startswith(_CONTINUATION)
            raise Broken("it is cut off" if is_arrow else "it is no Arrow file")
        described = read_exactly(stream, at + len(data), length)
        kind, body_bytes = _kind_and_size(described, at)
        data += described
        if at + len(data) + body_bytes > end:
            raise Broken("it is cut off")
        data += read_exactly(stream, at + len(data), body_bytes)
        yield _Message(kind, at, data)
        at += len(data)


def _refuse_more(stream: BinaryIO, at: int, end: int) -> None:
    if any(read_exactly(stream, at, min(end - at, 64))):
        raise Broken("more follows the end of its stream; keep each stream in a file of its own")


def _kind_and_size(described: bytes, at: int) -> tuple[int, int]:
    """Two fields of the FlatBuffers table ``Message``. pyarrow would tell them only after it has read the body."""

    def number(code: str, offset: int) -> int:
        return int(struct.unpack_from(f"<{code}", described, offset)[0])

    def field(place: int, code: str) -> int:
        table = number("I", 0)
        places = table - number("i", table)
        is_listed = 4 + 2 * place < number("H", places)
        offset = number("H", places + 4 + 2 * place) if is_listed else 0
        return number(code, table + offset) if offset else 0

    try:
        kind, body_bytes = field(1, "B"), field(3, "Q")
    except struct.error:
        kind = body_bytes = 0
    if kind not in (_SCHEMA, _DICTIONARY, _BATCH):
        raise Broken(f"it has no message of Arrow at byte {at:,}")
    return kind, body_bytes


FORMAT: Format = Arrow()
