"""The length-prefixed MessagePack format that ``prepare`` writes when JSON Lines would alter the samples.

Arrays keep their dtype and shape, and images keep their original encoding. Nothing is pickled.
"""

from __future__ import annotations

import io
import struct
from array import array
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, BinaryIO, Final

import msgspec
import numpy as np
from msgspec.msgpack import Ext

from distroml.common.decoders import MsgpackDecoder, convert, decode_msgpack
from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import packed, pictures
from distroml.runtime.datasets.formats.arrays import array_of
from distroml.runtime.datasets.formats.interface import (
    Chunk,
    Format,
    Rows,
    Sample,
    Scanned,
    Selection,
)
from distroml.runtime.datasets.formats.tally import Broken, Tally, Tape, scan_with
from distroml.runtime.datasets.index import PREPARED, Field
from distroml.runtime.datasets.schema.value_types import NULL, Seen, ValueType, joined

MAGIC: Final = b"DistroML samples 1\n"
FIELDS: Final = "fields"
"""The setting that holds the source dataset's fields, if no transform has changed the samples."""

_LENGTH: Final = struct.Struct("<Q")
_ARRAY, _IMAGE = 1, 2
_TYPES: Final = {_ARRAY: "array", _IMAGE: "image"}


def record_of(sample: Sample, file_of: Callable[[Any], bytes | None]) -> bytes:
    """Serialize a sample as a length-prefixed record. Errors from msgspec's encoder propagate.

    ``file_of`` returns the encoded image that an array was decoded from, or None.
    """

    def extension(value: Any) -> Any:
        if (file := file_of(value)) is not None:
            return Ext(_IMAGE, file)
        if isinstance(value, np.generic):
            return value.item()
        if not hasattr(value, "__array__") and not hasattr(value, "__array_interface__"):
            raise TypeError(f"it has a value of type {type(value).__name__}")
        np.save(stream := io.BytesIO(), np.asarray(value), allow_pickle=False)
        return Ext(_ARRAY, stream.getvalue())

    return framed(msgspec.msgpack.encode(sample, enc_hook=extension))


def framed(data: bytes) -> bytes:
    return _LENGTH.pack(len(data)) + data


def _value(code: int, data: memoryview) -> Any:
    return (pictures.pixels_of if code == _IMAGE else array_of)(bytes(data))


_DECODER: Final = MsgpackDecoder(dict, ext_hook=_value)


def _decode(record: memoryview) -> Sample:
    try:
        return _DECODER.decode(record)
    except UNDECODABLE as error:
        raise InvalidDataset(f"A prepared sample is damaged ({error}). Prepare it again.") from None


class Samples:
    name = PREPARED
    options: tuple[str, ...] = ()

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        return Selection(list(names))

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        return scan_with(partial(_walk, stream, FIELDS not in settings), name, stream, parsing)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        others = {key: value for key, value in settings.items() if key != FIELDS}
        if FIELDS in settings:
            return convert(settings[FIELDS], tuple[Field, ...]), others
        types: dict[str, ValueType] = {}
        for field in (field for schema in fields for field in schema):
            types[field.name] = joined(types.get(field.name, NULL), field.detail or NULL)
        return _fields(types), others

    def decode(self, chunk: Chunk) -> Rows:
        dtype = chunk.settings.get(packed.SETTING)
        return _Records(
            chunk.data, partial(packed.sample_of, np.dtype(dtype)) if dtype else _decode
        )


class _Records:
    def __init__(self, data: bytes, decode: Callable[[memoryview], Sample]) -> None:
        self._data, self._borders, self._decode = memoryview(data), array("q", [0]), decode
        while (at := self._borders[-1]) < len(data):
            self._borders.append(at + _LENGTH.size + int.from_bytes(data[at : at + 8], "little"))
        self.size_bytes = len(data) + 8 * len(self._borders)

    def __getitem__(self, row: int, /) -> Sample:
        return self._decode(self._data[self._borders[row] + _LENGTH.size : self._borders[row + 1]])


def _walk(stream: BinaryIO, finds_types: bool, tally: Tally, size_bytes: int) -> None:
    tape, end = Tape(stream, size_bytes), len(MAGIC)
    tape.cut(end, tally)
    plain: dict[str, Seen] = {}
    types: dict[str, ValueType] = {}
    while end < size_bytes:
        begin = end + _LENGTH.size
        end = begin + int.from_bytes(tape.read(end, begin), "little")
        if end > size_bytes:
            raise Broken("it is cut off")
        tally.keep([end - begin])
        sample = _undecoded(tape.read(begin, end)) if finds_types else {}
        for name, value in sample.items():
            plain.setdefault(str(name), Seen()).see(value)
            if isinstance(value, Ext | bytes):
                kind = "bytes" if isinstance(value, bytes) else _TYPES.get(value.code, "array")
                types[str(name)] = joined(types.get(str(name), NULL), ValueType(kind))
        if end - tape.start >= tally.chunk_bytes or end == size_bytes:
            tape.cut(end, tally)
    tally.found.fields = _fields(
        {name: joined(types.get(name, NULL), seen.value_type()) for name, seen in plain.items()}
    )


def _undecoded(record: bytes) -> dict[Any, Any]:
    try:
        return decode_msgpack(record, type=dict)
    except UNDECODABLE as error:
        raise Broken(f"a sample is damaged ({error})") from None


def _fields(types: dict[str, ValueType]) -> tuple[Field, ...]:
    return tuple(Field(name, str(value_type), value_type) for name, value_type in types.items())


FORMAT: Format = Samples()
