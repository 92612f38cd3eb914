"""Decodes the scalars in TensorBoard's event files. Pure.

A file is a series of TFRecords (length, its checksum, data, its checksum), each with an ``Event`` in protobuf's wire format. Only
a few fields matter here, which is not worth having tensorboard, protobuf and gRPC on every node.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from distroml.runtime.script.worker.progress.metrics import MAX_STEP
from distroml.runtime.storage.tfrecords import FOOTER, HEADER, checksum

_VARINT, _FIXED64, _DELIMITED, _FIXED32 = 0, 1, 2, 5
_MAX_VARINT_BYTES = 10
# Numbers of fields in event.proto, summary.proto and tensor.proto.
_EVENT_WALL_TIME, _EVENT_STEP, _EVENT_SUMMARY = 1, 2, 5
_VALUE_TAG, _VALUE_SIMPLE, _VALUE_TENSOR = 1, 2, 8
_TENSOR_DTYPE, _TENSOR_SHAPE, _TENSOR_CONTENT = 1, 2, 4
_FIELD_OF_DTYPE: Final[dict[object, int]] = {1: 5, 2: 6}
"""``float_val`` for ``DT_FLOAT``, ``double_val`` for ``DT_DOUBLE``."""


class Damaged(Exception):
    """The data is not a valid TensorBoard event record."""


class Event(NamedTuple):
    wall_time: float
    step: int
    scalars: dict[str, float]


def body_size(header: bytes) -> int:
    """Return the number of bytes of a record that follow its header.

    Raises:
        Damaged: the checksum does not match.
    """
    length, expected = HEADER.unpack(header)
    if checksum(header[: -FOOTER.size]) != expected:
        raise Damaged("the length of a record does not match its checksum")
    return int(length) + FOOTER.size


def decode_event(body: bytes) -> Event | None:
    """Parse a record's body into an event, or return None if it has no scalars, as with an image.

    Raises:
        Damaged: it cannot be parsed, or the checksum does not match.
    """
    data = body[: -FOOTER.size]
    event = dict(_fields(data))
    scalars = dict(_scalars(event.get(_EVENT_SUMMARY, b"")))
    step = event.get(_EVENT_STEP, 0)
    if not scalars or not isinstance(step, int) or step > MAX_STEP:
        return None
    if FOOTER.pack(checksum(data)) != body[-FOOTER.size :]:
        raise Damaged("an event does not match its checksum")
    return Event(_float(event.get(_EVENT_WALL_TIME)) or 0.0, step, scalars)


def _scalars(summary: int | bytes) -> Iterator[tuple[str, float]]:
    for _, encoded in _fields(summary):
        value = dict(_fields(encoded))
        tag, number = value.get(_VALUE_TAG), _float(value.get(_VALUE_SIMPLE))
        if number is None:
            number = _scalar_tensor(value.get(_VALUE_TENSOR, b""))
        if tag and isinstance(tag, bytes) and number is not None:
            yield tag.decode(errors="replace"), number


def _scalar_tensor(encoded: int | bytes) -> float | None:
    """Return the value of a zero-dimensional float tensor, or None for any other tensor.

    TensorFlow 2 writes scalars in this form, and so does torch with ``new_style``.
    """
    tensor = dict(_fields(encoded))
    field = _FIELD_OF_DTYPE.get(tensor.get(_TENSOR_DTYPE))
    if field is None or tensor.get(_TENSOR_SHAPE):
        return None
    return _float(tensor.get(_TENSOR_CONTENT) or tensor.get(field))


def _float(encoded: int | bytes | None) -> float | None:
    if not isinstance(encoded, bytes) or len(encoded) not in (4, 8):
        return None
    return float(struct.unpack("<f" if len(encoded) == 4 else "<d", encoded)[0])


def _fields(message: int | bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield the number and content of each field of a protobuf message."""
    if isinstance(message, int):
        raise Damaged("expected a message, found a number")
    offset = 0
    while offset < len(message):
        key, offset = _varint(message, offset)
        field, wire_type = divmod(key, 8)
        if wire_type == _VARINT:
            number, offset = _varint(message, offset)
            yield field, number
            continue
        if wire_type == _DELIMITED:
            size, offset = _varint(message, offset)
        elif wire_type in (_FIXED32, _FIXED64):
            size = 4 if wire_type == _FIXED32 else 8
        else:
            raise Damaged(f"there is no wire type {wire_type}")
        if offset + size > len(message):
            raise Damaged("a field is longer than its message")
        yield field, message[offset : offset + size]
        offset += size


def _varint(data: bytes, offset: int) -> tuple[int, int]:
    """Parse the varint at ``offset``, and return its value and end offset."""
    number = 0
    for index, byte in enumerate(data[offset : offset + _MAX_VARINT_BYTES]):
        number |= (byte & 0x7F) << (7 * index)
        if byte < 0x80:
            return number, offset + index + 1
    raise Damaged("a varint is not terminated")
