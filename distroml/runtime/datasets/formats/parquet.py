"""Parquet. A chunk is a row group, or several small ones; all chunks of a file share its footer."""

from __future__ import annotations

import io
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import accumulate
from typing import Any, BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from distroml.datasets import Parsing
from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats import columns, tables
from distroml.runtime.datasets.formats.interface import Chunk, Format, Rows, Scanned, Selection
from distroml.runtime.datasets.formats.splits import refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import Broken, Tally, read_exactly, scan_with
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
        groups = footer.groups_before(first, chunk.offset + len(chunk.data))
        window = _Window(chunk.data, chunk.offset, chunk.file_bytes)
        return tables.rows_of(footer.read(groups, window), chunk)


class _Footer:
    """The row groups of a file that are not empty, in their order, which is that of their bytes."""

    def __init__(self, data: bytes) -> None:
        self._metadata = pq.read_metadata(pa.BufferReader(_MAGIC + data))
        rows = [
            self._metadata.row_group(at).num_rows for at in range(self._metadata.num_row_groups)
        ]
        self._numbers = [number for number, count in enumerate(rows) if count > 0]
        self.first_rows = list(accumulate((rows[number] for number in self._numbers), initial=0))

    def __len__(self) -> int:
        return len(self._numbers)

    def bounds(self, group: int) -> tuple[int, int]:
        """Where its bytes begin and end."""
        row_group = self._metadata.row_group(self._numbers[group])
        begins, ends = [], []
        for column in map(row_group.column, range(row_group.num_columns)):
            # A column may have a dictionary and no page of data, or the other way round.
            offsets = (column.dictionary_page_offset, column.data_page_offset)
            begins.append(min(filter(None, offsets), default=0))
            ends.append(begins[-1] + column.total_compressed_size)
        return min(begins), max(ends)

    def groups_before(self, first: int, end: int) -> range:
        last = first
        while last < len(self) and self.bounds(last)[1] <= end:
            last += 1
        return range(first, last)

    def read(self, groups: range, window: _Window) -> pa.Table:
        file = pq.ParquetFile(
            window, metadata=self._metadata, pre_buffer=False, page_checksum_verification=True
        )
        return file.read_row_groups([self._numbers[one] for one in groups], use_threads=False)


_remembered_footer = lru_cache(_REMEMBERED_FOOTERS)(_Footer)


class _Window(io.RawIOBase):
    """A file of which only one chunk is here."""

    def __init__(self, data: bytes, offset: int, file_bytes: int) -> None:
        self._data, self._offset, self._file_bytes = memoryview(data), offset, file_bytes
        self._position = 0

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._file_bytes)[whence]
        return self._position

    def read(self, size: int = -1) -> Any:
        begin = self._position - self._offset
        self._position += size
        found = self._data[begin : begin + size]
        # Past columns that early versions of parquet-mr wrote, pyarrow asks for a few more bytes than they have.
        return found if len(found) == size else bytes(found).ljust(size, b"\0")


def _walk(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    offset, data = _tail(stream, size_bytes)
    tally.share(offset, data)
    try:
        footer = _Footer(data)
        bounds = [footer.bounds(group) for group in range(len(footer))]
    except columns.UNREADABLE as error:
        raise Broken(f"its footer is damaged ({error})") from None
    borders = [len(_MAGIC), *(border for pair in bounds for border in pair), offset]
    if borders != sorted(borders):
        raise Broken("its footer names row groups that overlap or lie outside of the file")
    first = 0
    for last, (_, end) in enumerate(bounds, 1):
        begin = bounds[first][0]
        if last == len(bounds) or bounds[last][1] - begin > tally.chunk_bytes:
            data = read_exactly(stream, begin, end - begin)
            tables.count(
                _table(footer, range(first, last), _Window(data, begin, size_bytes)), tally
            )
            tally.cut(begin, data)
            first = last


def _table(footer: _Footer, groups: range, window: _Window) -> pa.Table:
    try:
        table = footer.read(groups, window)
    except columns.UNREADABLE as error:
        raise Broken(f"its row group {groups[0]} cannot be read ({error})") from None
    if table.num_rows != footer.first_rows[groups.stop] - footer.first_rows[groups.start]:
        raise Broken(f"its row group {groups[0]} has not as many rows as the footer says")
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
