"""NumPy's .npy files, read without ever unpickling. Pure."""

from __future__ import annotations

import io
import math
from functools import lru_cache
from tokenize import TokenError
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

from distroml.runtime.datasets.formats.tally import Broken

MAGIC: Final = b"\x93NUMPY"
MAX_HEADER_BYTES: Final = 10_240
_REMEMBERED_HEADERS = 1024


class Header(NamedTuple):
    length: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    is_by_columns: bool


def header_of(data: bytes) -> Header:
    """The header with which these bytes begin."""
    end = 10 if data[6:7] == b"\x01" else 12
    length = end + int.from_bytes(data[8:end], "little")
    return _parsed(data[: min(length, MAX_HEADER_BYTES)])


def array_of(data: bytes) -> NDArray[Any]:
    """A copy of the array in a whole file, in this machine's order of bytes, as torch needs it."""
    length, shape, dtype, is_by_columns = header_of(data)
    if len(data) - length < math.prod(shape) * dtype.itemsize:
        raise Broken("the array is cut off")
    view = np.ndarray(shape, dtype, data, length, order="F" if is_by_columns else "C")
    return view.copy() if dtype.isnative else view.astype(dtype.newbyteorder("="), order="C")


@lru_cache(_REMEMBERED_HEADERS)
def _parsed(head: bytes) -> Header:
    # Parsing takes fifty times as long as the rest of a small sample, and most arrays have the same header.
    stream = io.BytesIO(head)
    try:
        is_first = npy.read_magic(stream) == (1, 0)
        read = npy.read_array_header_1_0 if is_first else npy.read_array_header_2_0
        shape, is_by_columns, dtype = read(stream)
    except (ValueError, SyntaxError, TypeError, TokenError) as error:
        raise Broken(f"it is no .npy array ({error})") from None
    if dtype.hasobject:
        raise Broken("the array holds pickled objects, which are never loaded")
    if min(shape, default=0) < 0:
        raise Broken(f"it is no .npy array (its shape is {shape})")
    return Header(len(head), shape, dtype, is_by_columns)
