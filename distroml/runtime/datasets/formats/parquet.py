"""The Parquet format. A chunk is one row group or several small ones, and a file's chunks share its footer."""

from __future__ import annotations

import io
import os
import re
import threading
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from itertools import accumulate
from typing import Any, BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from distroml.common.lru import Recent
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import columns, int96, tables
from distroml.runtime.datasets.formats.choosing import same_fields
from distroml.runtime.datasets.formats.interface import Chunk, Format, Rows, Scanned, Selection
from distroml.runtime.datasets.formats.splits import refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import Broken, Tally, Tape, read_exactly, scan_with
from distroml.runtime.datasets.index import Field

_MAGIC = b"PAR1"
_ENCRYPTED = b"PARE"
_TAIL_BYTES = 8
_PARQUET_MR = re.compile(r"parquet-mr(?: version (\d{1,9})\.(\d{1,9})\.(\d{1,9}))?")
_REMEMBERED_FOOTER_BYTES = 2**26
_LEAST_FOOTER_BYTES = 2**18
"""The minimum size charged for a footer in the footer cache."""


class Parquet:
    name = "parquet"
    options: tuple[str, ...] = ()

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        if any("_delta_log" in name.split("/") for name in names):
            raise InvalidDataset(
                "This is a table of Delta Lake, whose files also hold rows that were deleted or replaced. Export its "
                "current state as plain Parquet, and register that."
            )
        refuse_mixed_splits(names, parsing)
        return Selection(list(names))

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        return scan_with(partial(_walk, stream), name, stream, parsing)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        return same_fields(fields), settings

    def decode(self, chunk: Chunk) -> Rows:
        footer = _FOOTERS.parsed(chunk.shared)
        data, offset, end = memoryview(chunk.data), chunk.offset, chunk.offset + len(chunk.data)
        first = last = bisect_left(footer.first_rows, chunk.detail)
        while last < len(footer.groups) and footer.end_of(footer.groups[last]) <= end:
            last += 1
        if footer.understates and end < footer.begin_of(last, chunk.file_bytes):
            raise InvalidDataset(
                f"{chunk.file} is of an early parquet-mr, and the ends of its row groups were cut off when it was "
                "registered. Register the files again."
            )
        window = _Window(lambda a, b: data[a - offset : b - offset], chunk.file_bytes)
        file, groups = footer.open(window), footer.groups[first:last]
        leaves, times = None, footer.int96
        if chunk.wanted is not None:
            leaves = [at for at, path in enumerate(file.column_paths) if path[0] in chunk.wanted]
            times = [at for at in times if at in leaves]
            leaves = leaves or [0]  # without a column the rows would not be counted
        table = _table_of(file, groups, leaves)
        if times:
            table = int96.repaired(table, _table_of(footer.open(window, "us"), groups, times))
        return tables.rows_of(table, chunk)


def _table_of(file: pq.ParquetReader, groups: list[int], leaves: list[int] | None) -> pa.Table:
    try:  # at once, which saves the copy that would join them
        return file.read_row_groups(groups, leaves, use_threads=False)
    except pa.ArrowNotImplementedError:  # lists or structs hold dictionaries
        read = partial(file.read_row_group, use_threads=False)
        return pa.concat_tables(read(group, leaves) for group in groups)


class _Footer:
    def __init__(self, data: bytes) -> None:
        self._metadata = metadata = pq.read_metadata(pa.BufferReader(_MAGIC + data))
        self._size_bytes = len(data)
        self.rows = [metadata.row_group(group).num_rows for group in range(metadata.num_row_groups)]
        self.groups = [number for number, count in enumerate(self.rows) if count]
        """The numbers of the row groups that are not empty."""
        self.first_rows = list(accumulate(filter(None, self.rows), initial=0))
        writer = _PARQUET_MR.match(metadata.created_by or "")
        self.understates = writer is not None and tuple(map(int, writer.groups("0"))) < (1, 2, 9)
        """Whether an early parquet-mr understated the column lengths by omitting dictionary headers.

        Each row group is then assumed to extend to the start of the next.
        """

    @cached_property
    def int96(self) -> list[int]:
        """The leaf indices of the columns that contain INT96 timestamps, as written by Spark, Hive and Impala."""
        schema = self._metadata.schema
        leaves = [at for at in range(len(schema)) if schema.column(at).physical_type == "INT96"]
        paths = self.open(_Window(lambda a, b: b"", 0)).column_paths if leaves else []
        names = {paths[at][0] for at in leaves}
        return [at for at, path in enumerate(paths) if path[0] in names]

    def begin_of(self, place: int, file_bytes: int) -> int:
        """Return the start offset of ``groups[place]``, or of the footer if ``place`` is past the last group.

        As with ``end_of``, the row group must have been read successfully before.
        """
        if place == len(self.groups):
            return file_bytes - self._size_bytes
        return min(begin for begin, _ in self._columns(self.groups[place]))

    def end_of(self, number: int) -> int:
        """Return the end offset of a row group.

        The row group must have been read successfully before, because pyarrow aborts the process here if the footer is
        corrupt.
        """
        return max(begin + length for begin, length in self._columns(number))

    def _columns(self, number: int) -> Iterator[tuple[int, int]]:
        row_group = self._metadata.row_group(number)
        for column in map(row_group.column, range(row_group.num_columns)):
            begin = min(
                filter(None, (column.dictionary_page_offset, column.data_page_offset)), default=0
            )
            yield begin, column.total_compressed_size

    def open(self, window: _Window, int96_unit: str = "ns") -> pq.ParquetReader:
        # pyarrow's own allocator maps fresh memory for each thread, which takes a fifth more time.
        reader = pq.ParquetReader(memory_pool=pa.system_memory_pool())
        reader.open(
            window,
            metadata=self._metadata,
            pre_buffer=False,
            page_checksum_verification=True,
            coerce_int96_timestamp_unit=int96_unit,
        )
        return reader


class _Footers:
    """An LRU cache of parsed footers. A footer grows with its file, so parsing it per chunk would be quadratic."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)  # another thread may hold the lock

    def _reset(self) -> None:
        self._turn = threading.Lock()
        self._recent = Recent[bytes, _Footer](_REMEMBERED_FOOTER_BYTES)

    def parsed(self, data: bytes) -> _Footer:
        with self._turn:
            footer = self._recent.pop(data) or _Footer(data)
            # Make this bytes object the key, since an equal copy would be compared in full for every chunk.
            self._recent.put(data, footer, max(len(data), _LEAST_FOOTER_BYTES))
            return footer


_FOOTERS = _Footers()


class _Window(io.RawIOBase):
    """A file-like view of a partially available file. ``between`` returns the bytes between two offsets."""

    def __init__(self, between: Callable[[int, int], bytes | memoryview], file_bytes: int) -> None:
        self._between, self._file_bytes = between, file_bytes
        self._position = 0

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._file_bytes)[whence]
        return self._position

    def read(self, size: int = -1) -> Any:
        data = self._between(self._position, self._position + size)
        self._position += size
        # pyarrow reads a few bytes past the end of columns written by early versions of parquet-mr.
        return data if len(data) == size else bytes(data).ljust(size, b"\0")


def _walk(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    offset, data = _tail(stream, size_bytes)
    tally.share(offset, data)
    tape, end = Tape(stream, offset), 0
    try:
        footer = _Footer(data)
        file = footer.open(_Window(tape.read, size_bytes))
    except columns.UNREADABLE as error:
        raise Broken(f"its footer is damaged ({error})") from None
    for place, number in enumerate(footer.groups):
        table = _row_group(file, number, footer.rows[number])
        if place and footer.understates:
            end = max(end, footer.begin_of(place, size_bytes))
            if end - tape.start >= tally.chunk_bytes:
                tape.cut(end, tally)
        tables.count(table, tally)
        del table  # before the next is read
        before, end = end, footer.end_of(number)
        if not before < end <= offset:
            raise Broken("its row groups overlap, or are out of order")
        if end - tape.start >= tally.chunk_bytes and not footer.understates:
            tape.cut(end, tally)
    tape.cut(offset if footer.understates else end, tally)


def _row_group(file: pq.ParquetReader, number: int, rows: int) -> pa.Table:
    try:
        table = file.read_row_group(number, use_threads=False)
    except columns.UNREADABLE as error:
        raise Broken(f"its row group {number} cannot be read ({error})") from None
    if not table.num_columns or table.num_rows != rows:
        raise Broken(f"its row group {number} has not the values that the footer names")
    return table


def _tail(stream: BinaryIO, size_bytes: int) -> tuple[int, bytes]:
    """Return the footer's offset and the bytes from there to the end of the file."""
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
