"""Converts rows of a pyarrow table to samples, doing the slow work once per column.

Nothing here starts threads, so a process may fork afterwards.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import types

from distroml.runtime.datasets.formats import pictures
from distroml.runtime.datasets.formats.by_column import ByColumn, Getter
from distroml.runtime.datasets.formats.interface import Joined, Rows, Sample
from distroml.runtime.datasets.formats.spilling import Sliced
from distroml.runtime.datasets.formats.tally import Broken
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.schema.fields import field_of, type_of
from distroml.runtime.datasets.schema.value_types import (
    MAP,
    NO_FLOATS,
    STRUCT,
    ValueType,
    is_whole_decimal,
    list_of,
)
from distroml.runtime.datasets.spooling import WRITE_BYTES

UNREADABLE: Final = (pa.ArrowException, OSError, ValueError, EOFError)
"""The exceptions that pyarrow raises for corrupt data."""

_VARIABLE_TENSOR, _BOOL8 = "arrow.variable_shape_tensor", "arrow.bool8"

_READ_BYTES: Final = 32
"""The mean value size from which spilled values are read from their temporary file, not through its mapping.

Mapping a page for one value takes four times as long as a read. Smaller values share that cost with many others.
"""

Picture = Callable[[bytes], Any]


class _DecodeOptions(NamedTuple):
    picture: Picture
    file_of: Callable[[pa.Buffer], Sliced | None]


def rows_of(
    table: pa.Table,
    constants: Sample,
    picture: Picture = pictures.pixels_of,
    file_of: Callable[[pa.Buffer], Sliced | None] = lambda buffer: None,
) -> Rows:
    """Wrap a table as ``Rows`` that decode samples on demand.

    Args:
        constants: fields to add to every sample.
        picture: decodes the encoded files in image columns.
        file_of: returns the region of a temporary file that a buffer maps, or None.
    """
    features, how, batches = (
        features_of(table.schema),
        _DecodeOptions(picture, file_of),
        batches_of(table),
    )
    parts = [_rows(batch, features, constants, how) for batch in batches]
    return parts[0] if len(parts) == 1 else Joined(parts, [batch.num_rows for batch in batches])


def batches_of(table: pa.Table) -> list[pa.RecordBatch]:
    # Lists with more than 2^31 values, and some dictionaries, cannot be combined into one batch.
    with suppress(pa.ArrowInvalid, pa.ArrowNotImplementedError):
        table = table.combine_chunks()
    return [batch for batch in table.to_batches() if batch.num_rows]


def features_of(schema: pa.Schema) -> dict[str, Any]:
    """Return the Hugging Face features in a schema's metadata. Only they distinguish images from other bytes."""
    try:
        features = json.loads((schema.metadata or {})[b"huggingface"])["info"]["features"]
    except (LookupError, ValueError, TypeError, RecursionError):
        return {}
    return features if isinstance(features, dict) else {}


def fields_of(table: pa.Table, earlier: Sequence[Field] = ()) -> tuple[Field, ...]:
    """Infer a table's fields, taking into account the fields ``earlier`` of preceding rows in the same file."""
    schema = table.schema
    _refuse_duplicates(schema.names, "columns")
    features, indexes = features_of(schema), _indexes_of(schema)
    before = {field.name: type_of(field) for field in earlier}
    fields = []
    for field, column in zip(schema, table.columns, strict=True):
        type = _typed(field.type, features.get(field.name))
        if type.name == NO_FLOATS.name and column.null_count == len(column):
            type = before.get(field.name, NO_FLOATS)
        elif before.get(field.name, type).is_large or _is_large(column):
            type = msgspec.structs.replace(type, is_large=True)
        fields.append(field_of(field.name, type, is_index=field.name in indexes))
    return tuple(fields)


def _indexes_of(schema: pa.Schema) -> set[str]:
    """Return the names of the columns that pandas uses as the row index."""
    try:
        listed = json.loads((schema.metadata or {})[b"pandas"])["index_columns"]
        return {name for name in listed if isinstance(name, str)}
    except (LookupError, ValueError, TypeError, RecursionError):
        return set()


def _refuse_duplicates(names: list[str], what: str) -> None:
    if duplicates := [name for name, count in Counter(names).items() if count > 1]:
        raise Broken(f"it has several {what} of the name {min(duplicates)!r}")


def _is_large(column: pa.ChunkedArray) -> bool:
    """Return whether a column has scalar integers too large for int64. Integers in lists always keep their type."""
    if types.is_struct(column.type):
        return any(map(_is_large, column.flatten()))
    if types.is_dictionary(column.type):
        return any(_is_large(pa.chunked_array([chunk.dictionary])) for chunk in column.chunks)
    if not types.is_uint64(column.type):
        return False
    from pyarrow import compute  # takes a tenth of a second, and reading does not need it

    return bool((compute.max(column).as_py() or 0) >= 2**63)


def _rows(
    batch: pa.RecordBatch, features: dict[str, Any], constants: Sample, how: _DecodeOptions
) -> Rows:
    getters = {name: _constant(value) for name, value in constants.items()}
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        getters[name] = _getter(column, features.get(name), how)
    return ByColumn(getters, batch.get_total_buffer_size())


def _constant(value: Any) -> Getter:
    return lambda row: value


def _getter(column: pa.Array, feature: Any, how: _DecodeOptions) -> Getter:
    if types.is_null(column.type):
        return lambda row: None
    get = _present(column, feature, how)
    if not column.null_count:
        return get
    is_valid = _validity(column).tobytes()
    return lambda row: get(row) if is_valid[row] else None


def _present(column: pa.Array, feature: Any, how: _DecodeOptions) -> Getter:
    """Create a getter for the non-null values of a column."""
    data_type = column.type
    if _is_number(data_type):
        return _items(numbers_of(column))
    if is_text(data_type) or is_bytes(data_type):
        return _strings(column, how)
    if isinstance(data_type, pa.BaseExtensionType):
        return _extended(data_type, _getter(column.storage, feature, how))
    if types.is_dictionary(data_type):
        value, place = _getter(column.dictionary, feature, how), numbers_of(column.indices).item
        return lambda row: value(place(row))
    if types.is_struct(data_type):
        return _structs(column, feature, how)
    if is_list(data_type) or types.is_map(data_type):
        return _lists(column, feature, how)
    return _others(column, how)


def _extended(kind: pa.BaseExtensionType, stored: Getter) -> Getter:
    """Wrap the getter of an extension type's storage so that it returns tensors and booleans as such."""
    if isinstance(kind, pa.FixedShapeTensorType):
        shape, axes = kind.shape, kind.permutation
        return lambda row: _tensor(stored(row), shape, axes)
    if kind.extension_name == _VARIABLE_TENSOR:
        # pyarrow has no class for this type, and exposes the permutation only in its string form.
        match = re.search(r"permutation=(\[[\d,]+])", str(kind))
        order = json.loads(match[1]) if match else None
        return lambda row: _tensor((value := stored(row))["data"], value["shape"], order)
    return (lambda row: bool(stored(row))) if kind.extension_name == _BOOL8 else stored


def _tensor(flat: Any, shape: Sequence[int], axes: list[int] | None) -> Any:
    """Reshape flat values to their stored ``shape`` and permute the axes. A tensor with nulls becomes nested lists."""
    if flat is None or shape is None or None in list(shape):
        raise Broken("its tensor lacks its values or its shape")
    tensor = np.reshape(flat, shape)
    tensor = np.array(tensor.transpose(axes), order="C") if axes else tensor
    return tensor.tolist() if isinstance(flat, list) else tensor


def _strings(column: pa.Array, how: _DecodeOptions) -> Getter:
    """Create a getter that builds strings or bytes on demand, since converting all up front touches memory twice."""
    if types.is_fixed_size_binary(column.type):
        column = column.cast(pa.large_binary())
    column = without_views(column)
    if not len(column):
        return lambda row: None
    _, offsets, values = column.buffers()
    is_large = types.is_large_string(column.type) or types.is_large_binary(column.type)
    width = np.dtype(np.int64 if is_large else np.int32)
    bounds = np.frombuffer(offsets, width, len(column) + 1, column.offset * width.itemsize)
    if file := _file_of(values, len(column), how):
        at = (bounds.copy() if bounds.nbytes <= WRITE_BYTES else _aligned(bounds)).data
        if is_text(column.type):
            return lambda row: file[at[row] : at[row + 1]].decode()
        return lambda row: file[at[row] : at[row + 1]]
    at, data = _aligned(bounds).data, memoryview(values or b"")
    if is_text(column.type):
        return lambda row: str(data[at[row] : at[row + 1]], "utf-8")
    return lambda row: data[at[row] : at[row + 1]].tobytes()


def _file_of(values: pa.Buffer | None, rows: int, how: _DecodeOptions) -> Sliced | None:
    return how.file_of(values) if values and values.size >= _READ_BYTES * rows else None


def _items(numbers: NDArray[Any]) -> Getter:
    """Create a getter for Python numbers. It uses a memoryview, twice as fast as numpy, except for float16."""
    return numbers.item if numbers.dtype == np.float16 else _aligned(numbers).data.__getitem__


def _aligned(numbers: NDArray[Any]) -> NDArray[Any]:
    """Return the array, copied if it is unaligned, because a memoryview cannot read unaligned arrays."""
    return numbers if numbers.flags.aligned else numbers.copy()


def without_views(column: pa.Array) -> pa.Array:
    """Cast string and binary views, which Polars writes and pyarrow barely supports, to regular arrays."""
    if types.is_string_view(column.type):
        return column.cast(pa.large_string())
    return column.cast(pa.large_binary()) if types.is_binary_view(column.type) else column


def _structs(column: pa.Array, feature: Any, how: _DecodeOptions) -> Getter:
    inner = feature if isinstance(feature, dict) else {}
    parts = [
        (field.name, _getter(column.field(at), inner.get(field.name), how))
        for at, field in enumerate(column.type)
    ]
    if not _is_image(column.type, feature):
        return lambda row: {name: get(row) for name, get in parts}
    file = dict(parts)["bytes"]

    def image(row: int) -> Any:
        if (data := file(row)) is None:
            raise Broken("it has only the path of its image; save the dataset with images embedded")
        return how.picture(data)

    return image


def _lists(column: pa.Array, feature: Any, how: _DecodeOptions) -> Getter:
    values, bounds = column.values, list_bounds(column)
    if types.is_dictionary(values.type) and _is_number(values.type.value_type):
        values = values.dictionary_decode()
    if _is_number(values.type) and not values.null_count:
        numbers, lengths = numbers_of(values), np.diff(bounds)
        is_packed = types.is_boolean(values.type)
        if not is_packed and (file := _file_of(values.buffers()[1], len(column), how)):
            at, kind = ((bounds + values.offset) * numbers.itemsize).data, numbers.dtype
            return lambda row: np.frombuffer(file[at[row] : at[row + 1]], kind).copy()
        if len(lengths) and lengths.min() == lengths.max():
            matrix = numbers[bounds[0] : bounds[-1]].reshape(len(lengths), lengths[0])
            return lambda row: matrix[row].copy()
        bound = bounds.item
        return lambda row: numbers[bound(row) : bound(row + 1)].copy()
    get, bound = _getter(values, _inner(feature), how), bounds.item

    def listed(row: int) -> list[Any]:
        return [get(at) for at in range(bound(row), bound(row + 1))]

    if types.is_map(column.type):
        return lambda row: _mapping([tuple(entry.values()) for entry in listed(row)])
    if _is_number(values.type):
        dtype = numbers_of(values).dtype
        return lambda row: items if None in (items := listed(row)) else np.array(items, dtype)
    return (lambda row: _stacked(listed(row))) if is_list(values.type) else listed


def list_bounds(column: pa.Array) -> NDArray[np.int64]:
    """Return the start offset of each row in ``column.values``, followed by the end of the last row."""
    if types.is_fixed_size_list(column.type):
        rows = np.arange(column.offset, column.offset + len(column) + 1)
        return rows * int(column.type.list_size)
    return numbers_of(column.offsets).astype(np.int64) if len(column) else np.zeros(1, np.int64)


def _stacked(parts: list[Any]) -> Any:
    is_regular = all(type(part) is np.ndarray and part.shape == parts[0].shape for part in parts)
    return np.array(parts) if parts and is_regular else parts


def _mapping(pairs: list[tuple[Any, ...]]) -> Any:
    try:
        return mapping if len(mapping := dict(pairs)) == len(pairs) else pairs
    except TypeError:  # keys that are lists or structs
        return pairs


def _others(column: pa.Array, how: _DecodeOptions) -> Getter:
    """Create a getter for the remaining types, converting values to types that a batch can hold.

    Dates and times become ISO 8601 strings, durations become seconds, and decimals become numbers.
    """
    data_type = column.type
    if types.is_timestamp(data_type) or types.is_date(data_type):
        times = column.to_numpy(zero_copy_only=False)
        times = times.astype("datetime64[D]") if types.is_date(data_type) else times
        zone = "Z" if getattr(data_type, "tz", None) else ""
        return lambda row: f"{times[row]}{zone}"
    if types.is_duration(data_type):
        seconds: NDArray[Any] = column.to_numpy(zero_copy_only=False) / np.timedelta64(1, "s")
        return seconds.item
    if types.is_time(data_type):
        return _strings(column.cast(pa.string()), how)
    if types.is_decimal(data_type):
        number = int if is_whole_decimal(str(data_type)) else float
        return lambda row: number(column[row].as_py())
    return lambda row: column[row].as_py()


def numbers_of(column: pa.Array) -> NDArray[Any]:
    """Return a numeric column as a numpy array, with arbitrary values for nulls. Only booleans are copied."""
    bare = pa.Array.from_buffers(
        column.type, len(column), [None, column.buffers()[1]], offset=column.offset
    )
    if not types.is_boolean(column.type):
        return np.from_dlpack(bare)  # to_numpy imports pandas, if installed: half a second
    numbers: NDArray[Any] = bare.to_numpy(zero_copy_only=False)
    return numbers


def _validity(column: pa.Array) -> NDArray[np.uint8]:
    bits = np.frombuffer(
        column.buffers()[0], np.uint8, math.ceil((column.offset + len(column)) / 8)
    )
    return np.unpackbits(bits, bitorder="little")[column.offset :]


def _typed(kind: pa.DataType, feature: Any) -> ValueType:
    """Map an Arrow type to the type of the decoded values, ignoring how strings and lists are stored."""
    if isinstance(kind, pa.FixedShapeTensorType):
        shape = [kind.shape[axis] for axis in kind.permutation or range(len(kind.shape))]
        return ValueType(f"{_typed(kind.value_type, None)}{shape}")
    if isinstance(kind, pa.BaseExtensionType):
        if kind.extension_name == _VARIABLE_TENSOR:
            return _typed(kind.storage_type.field("data").type, None)
        return _typed(pa.bool_() if kind.extension_name == _BOOL8 else kind.storage_type, feature)
    if types.is_dictionary(kind):
        return _typed(kind.value_type, feature)
    if _is_image(kind, feature):
        return ValueType("image")
    if types.is_struct(kind):
        _refuse_duplicates([field.name for field in kind], "members of a struct")
        inner = feature if isinstance(feature, dict) else {}
        parts = tuple((field.name, _typed(field.type, inner.get(field.name))) for field in kind)
        return ValueType(STRUCT, parts)
    if types.is_map(kind):
        key, value = _typed(kind.key_type, None), _typed(kind.item_type, None)
        return ValueType(MAP, (("key", key), ("value", value)))
    if is_list(kind):
        return list_of(_typed(kind.value_type, _inner(feature)))
    if types.is_floating(kind):
        return ValueType(f"float{kind.bit_width}")
    return ValueType("string" if is_text(kind) else "bytes" if is_bytes(kind) else str(kind))


def _inner(feature: Any) -> Any:
    """Return the Hugging Face feature of a list's elements."""
    if isinstance(feature, list):
        return feature[0] if feature else None
    return feature.get("feature") if isinstance(feature, dict) else None


def _is_image(kind: pa.DataType, feature: Any) -> bool:
    if not (isinstance(feature, dict) and feature.get("_type") == "Image"):
        return False
    has_files = types.is_struct(kind) and kind.get_field_index("bytes") >= 0
    return bool(has_files and feature.get("decode", True))


def _is_number(kind: pa.DataType) -> bool:
    return bool(types.is_integer(kind) or types.is_floating(kind) or types.is_boolean(kind))


def is_text(kind: pa.DataType) -> bool:
    return bool(types.is_string(kind) or types.is_large_string(kind) or types.is_string_view(kind))


def is_bytes(kind: pa.DataType) -> bool:
    kinds = (
        types.is_binary,
        types.is_large_binary,
        types.is_binary_view,
        types.is_fixed_size_binary,
    )
    return any(is_kind(kind) for is_kind in kinds)


def is_list(kind: pa.DataType) -> bool:
    return bool(types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind))
