"""What Parquet and Arrow have in common: checking the rows of a chunk, and columns in the names of folders. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any
from urllib.parse import unquote

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import types

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats import columns, pictures
from distroml.runtime.datasets.formats.choosing import same_fields
from distroml.runtime.datasets.formats.interface import Chunk, Rows, Sample
from distroml.runtime.datasets.formats.tally import Broken, Tally, without_left_out
from distroml.runtime.datasets.index import Field

_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
_INTEGER = re.compile(r"-?[0-9]{1,18}")
_SMALL_VALUE_BYTES = 8


def settings_of(names: Sequence[str]) -> dict[str, Any]:
    """The types of the columns that folders such as ``year=2024`` add, as Hive and Spark write them."""
    first = _partition_of(names[0]) if names else {}
    kinds = dict.fromkeys(first, "int64")
    for name in names:
        partition = _partition_of(name)
        if partition.keys() != first.keys():
            raise InvalidDataset(
                f"The folders of {names[0]!r} and {name!r} have different keys, so their samples would have different "
                "fields. Leave one out with --exclude."
            )
        for key, value in partition.items():
            if value is not None and not _INTEGER.fullmatch(value):
                kinds[key] = "string"
    return {"partitions": kinds} if kinds else {}


def settled(
    settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
) -> tuple[tuple[Field, ...], dict[str, Any]]:
    own = same_fields(fields)
    added = [Field(*one) for one in sorted(settings.get("partitions", {}).items())]
    taken = {one.name for one in own}
    return (*own, *(one for one in added if one.name not in taken)), settings


def rows_of(table: pa.Table, chunk: Chunk) -> Rows:
    constants: Sample = {}
    for key, value in _partition_of(chunk.file).items():
        is_number = value is not None and chunk.settings["partitions"][key] == "int64"
        constants[key] = int(value or "") if is_number else value
    return without_left_out(columns.rows_of(table, constants), chunk)


def count(table: pa.Table, tally: Tally) -> None:
    """Count the rows of a chunk as good or broken, so that training meets no broken one."""
    try:
        table.validate(full=True)
        tally.found.fields = columns.fields_of(table, tally.found.fields)
        rows = columns.rows_of(table, {}, pictures.check)
    except Broken:
        raise
    except columns.UNREADABLE as error:
        raise Broken(f"its data are damaged ({error})") from None
    sizes = [size for batch in columns.batches_of(table) for size in _row_sizes(batch)]
    for row, size_bytes in enumerate(sizes):
        try:
            rows[row]
        except columns.UNREADABLE as error:
            tally.reject(error)
        else:
            tally.keep([size_bytes])


def _partition_of(name: str) -> dict[str, str | None]:
    pairs = (folder.split("=", 1) for folder in name.split("/")[:-1] if "=" in folder[1:])
    return {unquote(key): None if text == _NULL_PARTITION else unquote(text) for key, text in pairs}


def _row_sizes(batch: pa.RecordBatch) -> list[int]:
    total = sum(map(_sizes, batch.columns), np.zeros(batch.num_rows, np.int64))
    sizes: list[int] = total.tolist()
    return sizes


def _sizes(column: pa.Array) -> NDArray[np.int64]:
    """About how many bytes each value has."""
    kind = column.type
    if isinstance(kind, pa.BaseExtensionType):
        return _sizes(column.storage)
    if types.is_dictionary(kind) and len(column.dictionary):
        return _sizes(column.dictionary).take(columns.numbers_of(column.indices), mode="clip")
    if types.is_struct(kind):
        return sum(map(_sizes, column.flatten()), np.zeros(len(column), np.int64))
    if columns.is_list(kind):
        bounds = columns.list_bounds(column)
        if types.is_primitive(inner := column.values.type) and not types.is_null(inner):
            return np.diff(bounds) * max(int(inner.bit_width) // 8, 1)
        return np.diff(np.append(0, np.cumsum(_sizes(column.values)))[bounds])
    if columns.is_text(kind) or columns.is_bytes(kind):
        from pyarrow import compute  # takes a tenth of a second, and reading does not need it

        lengths = compute.binary_length(columns.without_views(column)).fill_null(0)
        return columns.numbers_of(lengths).astype(np.int64)
    return np.full(len(column), _SMALL_VALUE_BYTES)
