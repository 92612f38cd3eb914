"""Parses NumPy's .npy files without ever unpickling. No I/O."""

from __future__ import annotations

import io
import math
import re
from collections.abc import Sequence
from functools import lru_cache
from tokenize import TokenError
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

from distroml.common.text.quantities import first_of
from distroml.runtime.datasets.formats.tally import Broken

MAGIC: Final = b"\x93NUMPY"
MAX_HEADER_BYTES: Final = 10_240
_REMEMBERED_HEADERS = 1024
_MOST_NAMED = 4


class Header(NamedTuple):
    length: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    is_by_columns: bool


def header_of(data: bytes) -> Header:
    """Parse the .npy header at the start of ``data``."""
    end = 10 if data[6:7] == b"\x01" else 12
    length = end + int.from_bytes(data[8:end], "little")
    return _parsed(data[: min(length, MAX_HEADER_BYTES)])


def array_of(data: bytes) -> NDArray[Any]:
    """Decode a complete .npy file into a new array in native byte order, which torch requires."""
    length, shape, dtype, is_by_columns = header_of(data)
    if len(data) - length < math.prod(shape) * dtype.itemsize:
        raise Broken("the array is cut off")
    view = np.ndarray(shape, dtype, data, length, order="F" if is_by_columns else "C")
    return view.copy() if dtype.isnative else view.astype(dtype.newbyteorder("="), order="C")


def check_size(size_bytes: int, expected_bytes: int) -> None:
    """Raise ``Broken`` unless a file has the size that its header implies."""
    if excess_bytes := size_bytes - expected_bytes:
        raise Broken(
            "it is cut off"
            if excess_bytes < 0
            else f"it has {excess_bytes:,} bytes more than its header says"
        )


def of_each_kind(names: Sequence[str]) -> list[str]:
    """Return the first file name of each group of shards, that is, of names that differ only in their numbers."""
    return sorted({re.sub(r"\d+", "0", name): name for name in reversed(names)}.values())


def unlike_names(names: Sequence[str]) -> str:
    """List file names from different shard groups for a message, or return an empty string if there is one group."""
    kinds = of_each_kind(names)
    return first_of(kinds, _MOST_NAMED) if len(kinds) > 1 else ""


@lru_cache(_REMEMBERED_HEADERS)
def _parsed(head: bytes) -> Header:
    # Parsing takes fifty times as long as the rest of a small sample, and most arrays have the same header.
    stream = io.BytesIO(head)
    try:
        version = npy.read_magic(stream)
        if version == (3, 0):  # version 2 with a UTF-8 header, for which numpy has no public reader
            text = head[12:].decode().encode("ascii", "backslashreplace")
            stream = io.BytesIO(len(text).to_bytes(4, "little") + text)
        read = npy.read_array_header_1_0 if version == (1, 0) else npy.read_array_header_2_0
        shape, is_by_columns, dtype = read(stream)
    except (ValueError, SyntaxError, TypeError, TokenError) as error:
        raise Broken(f"it is no .npy array ({error})") from None
    if dtype.hasobject:
        raise Broken("the array holds pickled objects, which are never loaded")
    if min(shape, default=0) < 0:
        raise Broken(f"it is no .npy array (its shape is {shape})")
    return Header(len(head), shape, dtype, is_by_columns)
