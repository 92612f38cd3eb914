"""Arrays in .npy files: a sample for each row along the first axis. All chunks of a file share its header."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, BinaryIO, Final

import numpy as np
from numpy.typing import NDArray

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import arrays
from distroml.runtime.datasets.formats.choosing import same_fields
from distroml.runtime.datasets.formats.interface import (
    Chunk,
    Format,
    Rows,
    Sample,
    Scanned,
    Selection,
)
from distroml.runtime.datasets.formats.splits import refuse_mixed_splits
from distroml.runtime.datasets.formats.tally import Broken, Tally, read_exactly, scan_with
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.schema.fields import field_of
from distroml.runtime.datasets.schema.value_types import STRUCT, ValueType

FIELD: Final = "array"
"""The field name used for the rows of an unstructured array."""
MAX_BY_COLUMNS_BYTES = 2**28
"""The maximum size of a Fortran-order array, which must be a single chunk because its rows are not contiguous."""

_NUMBERS: Final = "biufc"
_TYPES: Final = {"U": "string", "S": "bytes", "V": "bytes", "M": "string", "m": "float64"}
"""The field type for each non-numeric numpy dtype kind."""
_ONE_ARRAY: Final = "Inputs and targets in files of their own are not joined: save them as the members of one structured array."


class Npy:
    name = "npy"
    options: tuple[str, ...] = ()

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        refuse_mixed_splits(names, parsing)
        unlike = "" if parsing.include else arrays.unlike_names(names)
        warning = f"The rows of files of unlike names are read one after the other: {unlike}. {_ONE_ARRAY}"
        return Selection(list(names), warnings=[warning] if unlike else [])

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        return scan_with(partial(_walk, stream), name, stream, parsing)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        try:
            return same_fields(fields), settings
        except InvalidDataset as error:
            raise InvalidDataset(
                f"{error.detail} {_ONE_ARRAY} If each file is one sample, pack them into a tar archive."
            ) from None

    def decode(self, chunk: Chunk) -> Rows:
        return _Rows(chunk)


class _Rows:
    def __init__(self, chunk: Chunk) -> None:
        _, shape, dtype, is_by_columns = arrays.header_of(chunk.shared)
        data = chunk.keeper.mapped(chunk.data)
        self._rows: NDArray[Any] = np.ndarray(
            (chunk.rows, *shape[1:]), dtype, data, order="F" if is_by_columns else "C"
        )
        self.size_bytes = len(chunk.data)

    def __getitem__(self, row: int, /) -> Sample:
        value = _value(self._rows[row, ...])
        return value if self._rows.dtype.names else {FIELD: value}


def _value(array: NDArray[Any]) -> Any:
    """Convert an array to a sample value, as in other formats: a copy in native byte order, or Python values."""
    kind = array.dtype.kind
    if array.dtype.names:
        return {name: _value(array[name]) for name in array.dtype.names}
    array = array.astype(array.dtype.newbyteorder("="), order="C")
    if kind == "M":
        return np.where(np.isnat(array), np.array(None), np.datetime_as_string(array)).tolist()
    if kind == "m":
        array = np.asarray(array / np.timedelta64(1, "s"))
    is_array = array.dtype.kind in _NUMBERS and (array.ndim > 0 or kind == "c")
    return array if is_array else array.tolist()


def fields_in(head: bytes) -> tuple[Field, ...]:
    """Return the fields of a .npy file given its first bytes, or no fields if it has no rows."""
    _, shape, dtype, _ = arrays.header_of(head)
    if not shape:
        raise Broken("it holds a single value, and no rows")
    type = _type(dtype, shape[1:])
    parts = type.parts if dtype.names else ((FIELD, type),)
    return tuple(field_of(*part) for part in parts) if shape[0] else ()


def _type(dtype: np.dtype[Any], shape: tuple[int, ...]) -> ValueType:
    dtype, shape = dtype.base, (*shape, *dtype.shape)
    if dtype.names:
        return ValueType(STRUCT, tuple((name, _type(dtype[name], shape)) for name in dtype.names))
    if dtype.type in (np.longdouble, np.clongdouble):
        raise Broken("it holds long doubles, which differ between processors; save them as float64")
    if dtype.kind in "mM" and np.datetime_data(dtype)[0] not in _units(dtype.kind):
        raise Broken(f"it holds {dtype.name}; save the times in seconds")
    name = _TYPES.get(dtype.kind, dtype.name)
    # Without reading the values, assume that uint64 does not fit in int64.
    return ValueType(f"{name}{list(shape)}" if shape else name, is_large=name == "uint64")


def _units(kind: str) -> tuple[str, ...]:
    """Return the supported time units for a dtype kind. Durations exclude months and years, whose length varies."""
    return ("W", "D", "h", "m", "s", "ms", "us", "ns", *(("Y", "M") if kind == "M" else ()))


def _walk(stream: BinaryIO, tally: Tally, size_bytes: int) -> None:
    head = read_exactly(stream, 0, min(size_bytes, arrays.MAX_HEADER_BYTES))
    tally.found.fields = fields_in(head)
    start, (count, *shape), dtype, is_by_columns = arrays.header_of(head)
    row_bytes = math.prod(shape) * dtype.itemsize
    if not row_bytes:
        raise Broken("its rows are empty")
    arrays.check_size(size_bytes, start + count * row_bytes)
    if is_by_columns and size_bytes > MAX_BY_COLUMNS_BYTES:
        raise Broken(
            f"it is stored column by column, and has more than {MAX_BY_COLUMNS_BYTES:,} bytes; save "
            "numpy.ascontiguousarray of it"
        )
    tally.share(0, head[:start])
    rows_per_chunk = max(count if is_by_columns else tally.chunk_bytes // row_bytes, 1)
    for first in range(0, count, rows_per_chunk):
        rows, offset = min(rows_per_chunk, count - first), start + first * row_bytes
        data = read_exactly(stream, offset, rows * row_bytes)
        _check_text(np.frombuffer(data, dtype))
        tally.keep_alike(rows, row_bytes)
        tally.cut(offset, data)


def _check_text(array: NDArray[Any]) -> None:
    """Raise ``Broken`` if a Unicode array, or such a member of a structured array, has invalid code points."""
    for name in array.dtype.names or ():
        _check_text(array[name])
    if array.dtype.kind == "U" and array.dtype.itemsize:
        codes = np.frombuffer(array.tobytes(), f"{array.dtype.str[0]}u4")
        if codes.max(initial=0) > 0x10FFFF:
            raise Broken("its text is damaged")


FORMAT: Format = Npy()
