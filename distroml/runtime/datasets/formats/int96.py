"""Support for Parquet's INT96 timestamps, of which pyarrow preserves either the nanoseconds or the range of years."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
from pyarrow import types

from distroml.runtime.datasets.formats.columns import numbers_of

_MAX_MICROSECONDS = 2**63 // 1000
"""The magnitude at which int64 nanoseconds overflow, which happens before 1677 and after 2262."""


def repaired(fine: pa.Table, coarse: pa.Table) -> pa.Table:
    """Replace the timestamp columns that overflowed with correct ISO 8601 strings, the form that samples use.

    ``fine`` is the table read in nanoseconds, and ``coarse`` holds its INT96 columns read in microseconds.
    """
    for name, column in zip(coarse.column_names, coarse.columns, strict=True):
        if any(map(_wraps, column.chunks)):
            parts = list(map(_as_text, fine[name].chunks, column.chunks))
            place = fine.schema.get_field_index(name)
            fine = fine.set_column(place, name, pa.chunked_array(parts))
    return fine


def _wraps(coarse: pa.Array) -> bool:
    if types.is_struct(coarse.type):
        return any(_wraps(coarse.field(at)) for at in range(coarse.type.num_fields))
    if types.is_nested(coarse.type):
        return _wraps(coarse.values)
    if not types.is_timestamp(coarse.type) or coarse.type.unit != "us":
        return False
    return bool((np.abs(numbers_of(coarse.view(pa.int64()))) >= _MAX_MICROSECONDS).any())


def _as_text(fine: pa.Array, coarse: pa.Array) -> pa.Array:
    kind = fine.type
    if kind == coarse.type or isinstance(kind, pa.BaseExtensionType):
        return fine
    nulls = fine.is_null()
    if types.is_struct(kind):
        parts = [_as_text(fine.field(at), coarse.field(at)) for at in range(kind.num_fields)]
        return pa.StructArray.from_arrays(parts, [field.name for field in kind], mask=nulls)
    if types.is_nested(kind):
        values = _as_text(fine.values, coarse.values)
        if types.is_map(kind):
            return pa.MapArray.from_arrays(fine.offsets, *values.flatten(), mask=nulls)
        if types.is_fixed_size_list(kind):
            return pa.FixedSizeListArray.from_arrays(values, kind.list_size, mask=nulls)
        return type(fine).from_arrays(fine.offsets, values, mask=nulls)
    nanoseconds, microseconds = (numbers_of(column.view(pa.int64())) for column in (fine, coarse))
    rests = nanoseconds - microseconds * 1000  # the overflows cancel out
    times = zip(microseconds.astype("datetime64[us]"), rests, strict=True)
    texts = [f"{time}{rest:03}" for time, rest in times]
    return pa.array(texts, pa.string(), mask=nulls.to_numpy(zero_copy_only=False))
