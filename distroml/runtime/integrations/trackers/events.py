"""A minimal encoder for the records of TensorBoard's event files.

These few messages are not worth having tensorboard, protobuf and gRPC on every node.
"""

from __future__ import annotations

import struct
from array import array
from typing import Final

from distroml.runtime.integrations.trackers.rows import Row
from distroml.runtime.integrations.trackers.sink import Params
from distroml.runtime.storage.tfrecords import framed

_FIELDS: Final = {
    "Event": {"wall_time": 1, "step": 2, "file_version": 3, "summary": 5, "session_log": 7},
    "SessionLog": {"status": 1},
    "Summary": {"value": 1},
    "Summary.Value": {"tag": 1, "simple_value": 2, "tensor": 8, "metadata": 9},
    "SummaryMetadata": {"plugin_data": 1},
    "PluginData": {"plugin_name": 1, "content": 2},
    "TensorProto": {"dtype": 1, "string_val": 8},
    "HParamsPluginData": {"session_start_info": 3, "session_end_info": 4},
    "SessionStartInfo": {"hparams": 1},
    "SessionEndInfo": {"status": 1},
    "MapEntry": {"key": 1, "value": 2},
    "Value": {"number_value": 2, "string_value": 3, "bool_value": 4},
}
"""The protobuf field numbers, from TensorBoard's .proto files."""
_VARINT, _FIXED64, _DELIMITED, _FIXED32 = 0, 1, 2, 5
_START, _DT_STRING, _SUCCESS, _FAILURE = 1, 7, 1, 2


class _Float32(float):
    """A float that is encoded with single precision."""


def file_version(at: float) -> bytes:
    """Return the version record with which every event file starts."""
    return _event(at, file_version="brain.Event:2")


def restart(at: float, step: int) -> bytes:
    """Return a record that makes TensorBoard discard all data from ``step`` on.

    TensorBoard ignores the first such record in a run.
    """
    return _event(at, step=step, session_log=_message("SessionLog", status=_START))


def scalars(row: Row) -> bytes:
    values = (_summary(name, simple_value=_Float32(value)) for name, value in row.values.items())
    return _event(row.at, step=row.step, summary=b"".join(values))


def text(at: float, tag: str, markdown: str) -> bytes:
    tensor = _message("TensorProto", dtype=_DT_STRING, string_val=markdown)
    return _event(at, summary=_summary(tag, tensor=tensor, metadata=_plugin("text", b"")))


def session_start(at: float, params: Params) -> bytes:
    """Return the record that adds the run and its parameters to TensorBoard's HParams table."""
    entries = (
        _message("MapEntry", key=name, value=_value(value)) for name, value in params.items()
    )
    info = b"".join(_message("SessionStartInfo", hparams=entry) for entry in entries)
    return _hparams(at, "session_start_info", info)


def session_end(at: float, *, succeeded: bool) -> bytes:
    info = _message("SessionEndInfo", status=_SUCCESS if succeeded else _FAILURE)
    return _hparams(at, "session_end_info", info)


def _hparams(at: float, field: str, info: bytes) -> bytes:
    metadata = _plugin("hparams", _message("HParamsPluginData", **{field: info}))
    tensor = _message("TensorProto", dtype=_DT_STRING, string_val="")  # required by readers
    return _event(at, summary=_summary(f"_hparams_/{field}", tensor=tensor, metadata=metadata))


def _value(value: float | str) -> bytes:
    if isinstance(value, bool):
        return _message("Value", bool_value=value)
    if isinstance(value, str):
        return _message("Value", string_value=value)
    return _message("Value", number_value=float(value))


def _plugin(name: str, content: bytes) -> bytes:
    data = _message("PluginData", plugin_name=name, content=content)
    return _message("SummaryMetadata", plugin_data=data)


def _summary(tag: str, **content: float | bytes) -> bytes:
    return _message("Summary", value=_message("Summary.Value", tag=tag, **content))


def _event(at: float, **content: int | str | bytes) -> bytes:
    return framed(_message("Event", wall_time=float(at), **content))


def _message(kind: str, /, **fields: float | str | bytes) -> bytes:
    return b"".join(_field(_FIELDS[kind][name], value) for name, value in fields.items())


def _field(number: int, value: float | str | bytes) -> bytes:
    if isinstance(value, _Float32):  # an array rounds to infinity where struct would raise
        wire_type, data = _FIXED32, struct.pack("<f", *array("f", [value]))
    elif isinstance(value, int):
        wire_type, data = _VARINT, _varint(value % 2**64)
    elif isinstance(value, float):
        wire_type, data = _FIXED64, struct.pack("<d", value)
    else:
        content = value.encode() if isinstance(value, str) else value
        wire_type, data = _DELIMITED, _varint(len(content)) + content
    return _varint(number << 3 | wire_type) + data


def _varint(number: int) -> bytes:
    data = bytearray()
    while number > 0x7F:
        data.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*data, number])
