"""Stream keys, and the serialization of metric and log records.

Every other part of ``runtime.history`` moves records as opaque bytes; only this module knows their form. Agents
encode here, the routes and queries decode here.
"""

from __future__ import annotations

import re
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import MsgpackDecoder
from distroml.errors import UNDECODABLE
from distroml.runtime.control.messages import MAX_METRIC_NAME_CHARS, MAX_METRIC_NAMES, MetricRecord

MAX_RECORD_BYTES = 64 * 1024
"""Limit of one encoded record; ``HistoryStore.append`` refuses larger ones."""

Kind = Literal["metrics", "logs"]
KINDS: tuple[Kind, ...] = ("logs", "metrics")

ID_PATTERN = r"^[A-Za-z0-9_-]{1,64}\Z"
"""The pattern of valid ids. Every entry point checks it, because ids become file names."""
Id = Annotated[str, Meta(pattern=ID_PATTERN)]
_ID = re.compile(ID_PATTERN)
MAX_GENERATION = 2**31 - 1
MAX_RANK = 65_535


class StreamKey(Struct, frozen=True, order=True, array_like=True):
    """The identifier of an append-only stream. Only the node that runs the rank originates its records."""

    job_id: Id
    run_id: Id
    generation: Annotated[int, Meta(ge=0, le=MAX_GENERATION)]
    rank: Annotated[int, Meta(ge=0, le=MAX_RANK)]
    kind: Kind


class LogRecord(Struct, frozen=True, array_like=True):
    """One line of a worker's output."""

    at: float
    """The Unix time at which the node's agent read the line."""
    line: str


class _MetricTime(Struct, frozen=True, array_like=True):
    step: int
    epoch: int
    at: float


class _LogTime(Struct, frozen=True, array_like=True):
    at: float


_encoder = msgspec.msgpack.Encoder()
_metric_decoder = MsgpackDecoder(MetricRecord)
_log_decoder = MsgpackDecoder(LogRecord)
_metric_time = MsgpackDecoder(_MetricTime)
_log_time = MsgpackDecoder(_LogTime)

UndecodableRecord = UNDECODABLE
"""The exceptions that decoding an invalid record can raise. Readers skip such records."""


def valid_id(value: str) -> bool:
    """Return whether ``value`` is a valid id and thus safe in a file name."""
    return _ID.match(value) is not None


def check_id(value: str, what: str) -> str:
    """Return ``value`` if it is an id that is safe in a file name. ``what`` names the id in the error.

    Raises:
        ValueError: the value is not 1 to 64 letters, digits, '_' or '-'.
    """
    if not valid_id(value):
        raise ValueError(f"{what} must be 1 to 64 letters, digits, '_' or '-', not {value!r}")
    return value


def check_key(key: StreamKey) -> None:
    """Raise ValueError if a stream key has an invalid id, generation, rank or type."""
    check_id(key.job_id, "job_id")
    check_id(key.run_id, "run_id")
    if not 0 <= key.generation <= MAX_GENERATION or not 0 <= key.rank <= MAX_RANK:
        raise ValueError(f"generation or rank out of range in {key}")
    if key.kind not in KINDS:
        raise ValueError(f"kind must be one of {KINDS}, not {key.kind!r}")


def encode_metric(record: MetricRecord) -> bytes:
    """Serialize a metric record, truncating long names and dropping any beyond ``MAX_METRIC_NAMES``."""
    values = record.values
    if len(values) > MAX_METRIC_NAMES or any(len(name) > MAX_METRIC_NAME_CHARS for name in values):
        names = sorted(values)[:MAX_METRIC_NAMES]
        values = {name[:MAX_METRIC_NAME_CHARS]: values[name] for name in names}
        record = MetricRecord(step=record.step, epoch=record.epoch, at=record.at, values=values)
    return _encoder.encode(record)


def decode_metric(raw: bytes) -> MetricRecord:
    """Deserialize a metric record. Raises UndecodableRecord if it is invalid."""
    return _metric_decoder.decode(raw)


def encode_log(at: float, line: str) -> bytes:
    """Serialize a log line, replacing any lone surrogates."""
    try:
        return _encoder.encode(LogRecord(at, line))
    except UnicodeEncodeError:
        return _encoder.encode(LogRecord(at, line.encode("utf-8", "replace").decode("utf-8")))


def decode_log(raw: bytes) -> LogRecord:
    """Deserialize a log record. Raises UndecodableRecord if it is invalid."""
    return _log_decoder.decode(raw)


def record_time(kind: Kind, raw: bytes) -> float:
    """Return a record's timestamp in Unix seconds, or 0.0 if it cannot be decoded."""
    try:
        return _metric_time.decode(raw).at if kind == "metrics" else _log_time.decode(raw).at
    except UndecodableRecord:
        return 0.0
