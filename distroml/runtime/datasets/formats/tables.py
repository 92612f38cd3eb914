"""Common code for Parquet and Arrow: validating and reading the rows of a chunk."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import types

from distroml.runtime.datasets.formats import columns, partitions, pictures
from distroml.runtime.datasets.formats.interface import Chunk, Rows
from distroml.runtime.datasets.formats.lines import HEAD_BYTES
from distroml.runtime.datasets.formats.spilled_tables import kept_table
from distroml.runtime.datasets.formats.tally import Broken, Tally, without_left_out
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.schema import labels

_SMALL_VALUE_BYTES = 8


def rows_of(table: pa.Table, chunk: Chunk) -> Rows:
    kept = kept_table(_only(table, chunk.wanted), chunk)
    rows = columns.rows_of(kept.table, partitions.constants_of(chunk), file_of=kept.file_of)
    return without_left_out(rows, chunk)


def count(table: pa.Table, tally: Tally) -> None:
    """Decode every row and record it in ``tally`` as valid or invalid, so that errors surface before training."""
    try:
        tally.check_has(table.schema.names)
        table = _only(table, tally.wanted)
        table.validate(full=True)
        tally.found.fields = columns.fields_of(table, tally.found.fields)
        rows = columns.rows_of(table, {}, pictures.check)
    except Broken:
        raise
    except columns.UNREADABLE as error:
        raise Broken(f"its data are damaged ({error})") from None
    tally.found.fields = labels.named(tally.found.fields, columns.features_of(table.schema))
    tally.found.unpacked_bytes = max(tally.found.unpacked_bytes, table.get_total_buffer_size())
    sizes = [size for batch in columns.batches_of(table) for size in _row_sizes(batch)]
    for row, size_bytes in enumerate(sizes):
        try:
            rows[row]
        except columns.UNREADABLE as error:
            tally.reject(error)
        else:
            tally.keep([size_bytes])


def fields_in_footer(tail: bytes) -> tuple[Field, ...]:
    """Return a Parquet file's fields from its last bytes, or none if it is empty or the footer is incomplete."""
    import pyarrow.parquet as pq  # reading Arrow does not need it

    try:
        metadata = pq.read_metadata(pa.BufferReader(tail))
        return _fields_of(metadata.schema.to_arrow_schema()) if metadata.num_rows else ()
    except columns.UNREADABLE:
        return ()


def fields_in_head(head: bytes) -> tuple[Field, ...]:
    """Return an Arrow file's fields from its first bytes, or none if it is empty or the schema is incomplete."""
    try:
        reader = pa.ipc.open_stream(head.removeprefix(b"ARROW1\0\0"))
        is_whole = len(head) < HEAD_BYTES
        return () if is_whole and not reader.read_all().num_rows else _fields_of(reader.schema)
    except columns.UNREADABLE:
        return ()


def _only(table: pa.Table, wanted: frozenset[str] | None) -> pa.Table:
    if wanted is None:
        return table
    return table.select([at for at, name in enumerate(table.schema.names) if name in wanted])


def _fields_of(schema: pa.Schema) -> tuple[Field, ...]:
    return columns.fields_of(pa.Table.from_batches([], schema))


def _row_sizes(batch: pa.RecordBatch) -> list[int]:
    total = sum(map(_sizes, batch.columns), np.zeros(batch.num_rows, np.int64))
    sizes: list[int] = total.tolist()
    return sizes


def _sizes(column: pa.Array) -> NDArray[np.int64]:
    """Estimate the size in bytes of each value in a column."""
    data_type = column.type
    if isinstance(data_type, pa.BaseExtensionType):
        return _sizes(column.storage)
    if types.is_dictionary(data_type) and len(column.dictionary):
        sizes = _sizes(column.dictionary).take(columns.numbers_of(column.indices), mode="clip")
        return np.asarray(sizes, np.int64)
    if types.is_struct(data_type):
        return sum(map(_sizes, column.flatten()), np.zeros(len(column), np.int64))
    if columns.is_list(data_type):
        bounds = columns.list_bounds(column)
        if types.is_primitive(inner := column.values.type) and not types.is_null(inner):
            return np.diff(bounds) * max(int(inner.bit_width) // 8, 1)
        ends: NDArray[np.int64] = np.append(0, np.cumsum(_sizes(column.values)))[bounds]
        return np.diff(ends)
    if columns.is_text(data_type) or columns.is_bytes(data_type):
        from pyarrow import compute  # takes a tenth of a second, and reading does not need it

        lengths = compute.binary_length(columns.without_views(column)).fill_null(0)
        return columns.numbers_of(lengths).astype(np.int64)
    return np.full(len(column), _SMALL_VALUE_BYTES)
