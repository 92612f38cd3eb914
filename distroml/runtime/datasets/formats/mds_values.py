"""Decoders for the value encodings of MosaicML's MDS format."""

from __future__ import annotations

import itertools
import struct
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from distroml.runtime.datasets.formats import pictures
from distroml.runtime.datasets.formats.members import BYTES, IMAGE, JSON, TEXT, Codec
from distroml.runtime.datasets.formats.tally import Broken

_SCALARS: Final = {
    "int8": "b",
    "int16": "h",
    "int32": "i",
    "int64": "q",
    "uint8": "B",
    "uint16": "H",
    "uint32": "I",
    "uint64": "Q",
    "float16": "e",
    "float32": "f",
    "float64": "d",
}
_DTYPES: Final = {
    np.dtype(name).itemsize * 8 + "uif".index(name[0]): np.dtype(name) for name in _SCALARS
}
"""The dtype for each type code, which is the first byte of an array whose column has no fixed dtype."""


def codec_of(encoding: str) -> Codec:
    name, *parts = encoding.split(":")
    if name == "ndarray":
        return _array_codec(encoding, parts)
    if encoding not in _CODECS:
        raise Broken(f"it has the encoding {encoding!r}, which is not known")
    return _CODECS[encoding]


def _scalar(name: str) -> Codec:
    unpack = struct.Struct(f"<{_SCALARS[name]}").unpack
    return Codec(name, lambda data: unpack(data)[0])


def _array_codec(encoding: str, parts: list[str]) -> Codec:
    if not parts:
        return Codec("array", _any_array)
    sides = parts[1].split(",") if len(parts) > 1 else []
    if parts[0] not in _SCALARS or not all(side.strip().isdecimal() for side in sides):
        raise Broken(f"it has the encoding {encoding!r}, which is not known")
    dtype, shape = np.dtype(parts[0]), tuple(map(int, sides))
    if not shape:
        return Codec(f"{dtype}[]", partial(_shaped_array, dtype))
    type = f"{dtype}[{', '.join(map(str, shape))}]"
    if len(shape) == 1:
        return Codec(type, lambda data: np.frombuffer(data, dtype, shape[0]).copy())
    return Codec(type, lambda data: np.frombuffer(data, dtype).reshape(shape).copy())


def _any_array(data: bytes) -> NDArray[Any]:
    if not data or data[0] not in _DTYPES:
        raise Broken("the array has no known type")
    return _shaped_array(_DTYPES[data[0]], data[1:])


def _shaped_array(dtype: np.dtype[Any], data: bytes) -> NDArray[Any]:
    if not data:
        raise Broken("the array has no shape")
    dimensions, width = divmod(data[0], 4)
    shape = struct.unpack_from(f"<{dimensions}{'BHIQ'[width]}", data, 1)
    return np.frombuffer(data, dtype, offset=1 + (dimensions << width)).reshape(shape).copy()


def _raw_image(data: bytes) -> NDArray[np.uint8]:
    width, height, length = struct.unpack_from("<3I", data)
    return pictures.raw_pixels_of(
        data[12 : 12 + length].decode(), width, height, data[12 + length :]
    )


def _list(decode: Callable[[bytes], Any], at: int, data: bytes) -> list[Any]:
    (count,) = struct.unpack_from("<I", data, at)
    sizes = struct.unpack_from(f"<{count}I", data, at + 4)
    bounds = itertools.accumulate(sizes, initial=at + 4 + 4 * count)
    return [decode(data[begin:end]) for begin, end in itertools.pairwise(bounds)]


_CODECS: Final = {
    **{name: _scalar(name) for name in _SCALARS},
    "int": _scalar("int64"),
    "str": TEXT,
    "bytes": BYTES,
    "pkl": BYTES,
    "json": JSON,
    "str_int": Codec("int64", int),
    "str_float": Codec("float64", float),
    "str_decimal": Codec("float64", float),
    "jpeg": IMAGE,
    "png": IMAGE,
    "pil": Codec("image", _raw_image),
    "list[pil]": Codec("image[]", partial(_list, _raw_image, 4)),
    **dict.fromkeys(("list[jpeg]", "list[png]"), Codec("image[]", partial(_list, IMAGE.decode, 4))),
    **dict.fromkeys(("jpeg_array", "jpegarray"), Codec("image[]", partial(_list, IMAGE.decode, 0))),
}
