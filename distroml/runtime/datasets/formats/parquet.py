"""Parquet. A chunk is a row group, or several small ones; all chunks of a file share its footer."""

from __future__ import annotations

import io
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import accumulate, takewhile
from typing import Any, BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from distroml.datasets import Parsing
from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats import columns, tables
from distroml.runtime.datasets.formats.interface import Chunk, Format, Rows, Scanned, Selection
from distroml.runtime.datasets.formats.splits import refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import Broken, Tally, Tape, read_exactly, scan_with
from distroml.runtime.datasets.index import Field

_MAGIC = b"PAR1"
_ENCRYPTED = b"PARE"
_TAIL_BYTES = 8
_REMEMBERED_FOOTERS = 64
_MAX_REMEMBERED_FOOTER_BYTES = 2**20


class Parquet:
    name = "parquet"
    options: tuple[str, ...] = ()

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        if any("_delta_log" in name.split("/") for name in names):
            raise InvalidDataset(
                "This is a table of Delta Lake, whose files also hold rows that were deleted or replaced. Export its "
                "present state as plain Parquet, and register that."
            )
        refuse_mixed_splits(names, parsing)
        return Selection(list(names), tables.settings_of(names))

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        return scan_with(partial(_walk, stream), name, stream, parsing)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        return tables.settled(settings, fields)

    def decode(self, chunk: Chunk) -> Rows:
        is_small = len(chunk.shared) <= _MAX_REMEMBERED_FOOTER_BYTES
        footer = (_remembered_footer if is_small else _Footer)(chunk.shared)
        first = bisect_left(footer.first_rows, chunk.detail)
        data, offset = memoryview(chunk.data), chunk.offset
        file = footer.open(_Window(lambda a, b: data[a - offset : b - offset], chunk.file_bytes))
        groups = takewhile(
            lambda number: footer.end_of(number) <= offset + len(data), footer.groups[first:]
        )
        # One by one, since pyarrow cannot read several at once where lists or structs hold dictionaries.
        parts = [file.read_row_group(number, use_threads=False) for number in groups]
        return tables.rows_of(pa.concat_tables(parts), chunk)


class _Footer:
    def __init__(self, data: bytes) -> None:
        self._metadata = metadata = pq.read_metadata(pa.BufferReader(_MAGIC + data))
        self.rows = [metadata.row_group(one).num_rows for one in range(metadata.num_row_groups)]
        self.groups = [number for number, count in enumerate(self.rows) if count]
        """The numbers of the row groups that are not empty."""
        self.first_rows = list(accumulate(filter(None, self.rows), initial=0))

    def end_of(self, number: int) -> int:
        """Only for a row group that was once read: here pyarrow aborts the process over a damaged footer."""
        row_group = self._metadata.row_group(number)
        return max(
            min(filter(None, (one.dictionary_page_offset, one.data_page_offset)), default=0)
            + int(one.total_compressed_size)
            for one in map(row_group.column, range(row_group.num_columns))
        )

    def open(self, window: _Window) -> pq.ParquetReader:
        # pyarrow's own allocator maps fresh memory for each thread, which takes a fifth more time.
        reader = pq.ParquetReader(memory_pool=pa.system_memory_pool())
        reader.open(
            window, metadata=self._metadata, pre_buffer=False, page_checksum_verification=True
        )
        return reader


_remembered_footer = lru_cache(_REMEMBERED_FOOTERS)(_Footer)


class _Window(io.RawIOBase):
    """A file of which only a part is here; ``between`` gives the bytes between two offsets."""

    def __init__(self, between: Callable[[int, int], bytes | memoryview], file_bytes: int) -> None:
        self._between, self._file_bytes = between, file_bytes
        self._position = 0

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._file_bytes)[whence]
        return self._position

    def read(self, size: int = -1) -> Any:
        found = self._between(self._position, self._position + size)
        self._position += size
        # Past columns that early versions of parquet-mr wrote, pyarrow asks for a few more bytes than they have.
        return found if len(found) == size else bytes(found).ljust(size, b"\0")


def _walk(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    offset, data = _tail(stream, size_bytes)
    tally.share(offset, data)
    tape, end = Tape(stream, offset), 0
    try:
        footer = _Footer(data)
        file = footer.open(_Window(tape.read, size_bytes))
    except columns.UNREADABLE as error:
        raise Broken(f"its footer is damaged ({error})") from None
    for number in footer.groups:
        tables.count(_row_group(file, number, footer.rows[number]), tally)
        before, end = end, footer.end_of(number)
        if not before < end <= offset:
            raise Broken("its row groups overlap, or are out of order")
        if end - tape.start >= tally.chunk_bytes:
            tape.cut(end, tally)
    tape.cut(end, tally)


def _row_group(file: pq.ParquetReader, number: int, rows: int) -> pa.Table:
    try:
        table = file.read_row_group(number, use_threads=False)
    except columns.UNREADABLE as error:
        raise Broken(f"its row group {number} cannot be read ({error})") from None
    if not table.num_columns or table.num_rows != rows:
        raise Broken(f"its row group {number} has not the values that the footer names")
    return table


def _tail(stream: BinaryIO, size_bytes: int) -> tuple[int, bytes]:
    """Where the footer begins, and all from there on."""
    head = read_exactly(stream, 0, min(size_bytes, len(_MAGIC)))
    if head == _ENCRYPTED:
        raise Broken("it is encrypted")
    if head != _MAGIC:
        raise Broken("it is no Parquet file")
    tail = read_exactly(stream, max(size_bytes - _TAIL_BYTES, 0), _TAIL_BYTES)
    offset = size_bytes - _TAIL_BYTES - int.from_bytes(tail[:4], "little")
    if tail[4:] != _MAGIC or offset < len(_MAGIC):
        raise Broken("it is cut off, or its writer was not closed: the footer is missing")
    return offset, read_exactly(stream, offset, size_bytes - offset)


FORMAT: Format = Parquet()
