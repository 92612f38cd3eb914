"""Arrow's IPC stream format and IPC file format (Feather v2).

A chunk consists of consecutive record batches. All chunks share the leading schema and dictionaries or, in files
written by Polars, the trailing dictionaries and footer. A file with dictionaries between its batches is a single chunk.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, BinaryIO

import pyarrow as pa

from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import columns, saved, tables
from distroml.runtime.datasets.formats.arrow_framing import (
    BATCH,
    FILE_MAGIC,
    SCHEMA,
    TAIL_BYTES,
    Message,
    blocks_of,
    excerpt,
    messages,
)
from distroml.runtime.datasets.formats.choosing import same_fields
from distroml.runtime.datasets.formats.interface import Chunk, Format, Rows, Scanned, Selection
from distroml.runtime.datasets.formats.splits import refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import Broken, Tally, read_exactly, scan_with
from distroml.runtime.datasets.index import Field

_FEATHER_1_MAGIC = b"FEA1"
_HEAD_BYTES = 128
_BY_FOOTER = "by_footer"
_OPTIONS = pa.ipc.IpcReadOptions(use_threads=False)


class _OtherLayout(Exception):
    """Raised when a file's layout does not fit one way of splitting it, so that the next is tried."""


class Arrow:
    name = "arrow"
    options: tuple[str, ...] = ()

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        chosen = saved.data_files(names, read, parsing)
        refuse_mixed_splits(chosen, parsing)
        return Selection(chosen)

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        for walk in (_as_stream, _by_footer):
            with suppress(_OtherLayout):
                return scan_with(partial(walk, stream), name, stream, parsing)
        return scan_with(partial(_whole, stream), name, stream, parsing)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        return same_fields(fields), settings

    def decode(self, chunk: Chunk) -> Rows:
        if chunk.note.get(_BY_FOOTER):
            table = _table(excerpt(chunk.file_bytes, chunk.shared, chunk.offset, chunk.data))
        else:
            table = _table(chunk.shared + chunk.data)
        return tables.rows_of(table, chunk)


def _table(data: bytes) -> pa.Table:
    open_reader = pa.ipc.open_file if data.startswith(FILE_MAGIC) else pa.ipc.open_stream
    try:
        return open_reader(data, options=_OPTIONS).read_all()
    except columns.UNREADABLE as error:
        raise Broken(f"its data are damaged ({error})") from None


def _as_stream(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    """Split a file into chunks by reading its IPC messages in sequence."""
    head = read_exactly(stream, 0, min(size_bytes, _HEAD_BYTES))
    if head.startswith(_FEATHER_1_MAGIC):
        raise Broken("it is of Feather's first version; write it again with a pyarrow of today")
    if not head.startswith(FILE_MAGIC):
        _cut_messages(messages(stream, 0, size_bytes), tally)
        return
    start = len(head) - len(head[len(FILE_MAGIC) :].lstrip(b"\0"))
    end = _footer_offset(stream, size_bytes)
    try:
        _cut_messages(messages(stream, start, end), tally)
    except Broken:
        # In the file format the footer is authoritative, and not every writer puts a valid stream before it.
        raise _OtherLayout from None


def _by_footer(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    """Split a file into chunks using the batch offsets in its footer."""
    if read_exactly(stream, 0, len(FILE_MAGIC)) != FILE_MAGIC:
        raise _OtherLayout
    end = _footer_offset(stream, size_bytes)
    dictionaries, batches = blocks_of(read_exactly(stream, end, size_bytes - end))
    end = min([end, *(block.start for block in dictionaries)])
    if any(block.stop > end for block in batches):
        raise _OtherLayout
    tail = read_exactly(stream, end, size_bytes - end)
    for run in _runs(batches, end, tally.chunk_bytes):
        begin = batches[run[0]].start
        data = read_exactly(stream, begin, batches[run[-1]].stop - begin)
        tables.count(_table(excerpt(size_bytes, tail, begin, data)), tally)
        tally.cut(begin, data)
    tally.share(end, tail)
    tally.found.note[_BY_FOOTER] = True


def _runs(batches: list[range], end: int, chunk_bytes: int) -> Iterator[range]:
    """Group record batches, given as byte ranges before ``end``, into chunks. Yield each chunk's batch numbers."""
    borders = [0, *(border for batch in batches for border in (batch.start, batch.stop)), end]
    if borders != sorted(borders):
        raise Broken("its footer names batches that overlap or lie outside of the file")
    first = 0
    for last in range(1, len(batches) + 1):
        if last == len(batches) or batches[last].stop - batches[first].start > chunk_bytes:
            yield range(first, last)
            first = last


def _whole(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    data = read_exactly(stream, 0, size_bytes)
    tables.count(_table(data), tally)
    tally.cut(0, data)


def _footer_offset(stream: BinaryIO, size_bytes: int) -> int:
    tail = read_exactly(stream, max(size_bytes - TAIL_BYTES, 0), TAIL_BYTES)
    offset = size_bytes - TAIL_BYTES - int.from_bytes(tail[:4], "little")
    if not tail.endswith(FILE_MAGIC) or offset < len(FILE_MAGIC):
        raise Broken("it is cut off, or its writer was not closed: the footer is missing")
    return offset


def _cut_messages(ipc_messages: Iterator[Message], tally: Tally) -> None:
    shared, start, length = b"", 0, 0
    batches: list[Message] = []
    for message in ipc_messages:
        if (message.kind == SCHEMA) == bool(shared):
            raise Broken("it is no Arrow file")
        if message.kind != BATCH:
            if batches:
                raise _OtherLayout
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


def _cut(shared: bytes, batches: list[Message], tally: Tally) -> None:
    data = b"".join(batch.data for batch in batches)
    tables.count(_table(shared + data), tally)
    tally.cut(batches[0].offset, data)


FORMAT: Format = Arrow()
