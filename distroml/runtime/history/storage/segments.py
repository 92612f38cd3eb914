"""The files of one stream: frames of records, and the names of segment files.

A segment is a file of frames; a frame is a header (payload length, CRC, sequence of its first record, number
of records) and the MessagePack array of its records. Sequence numbers are in the frames and in the file's name,
so that no file needs another one to be understood. Functions here are pure except ``write_at``.
"""

from __future__ import annotations

import os
import re
import struct
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from distroml.common.decoders import MsgpackDecoder
from distroml.errors import UNDECODABLE
from distroml.runtime.history.records import ID_PATTERN, KINDS, Kind, StreamKey

FRAME_BYTES = 64 * 1024
"""The target payload size of a frame. A record that would exceed it starts a new frame."""
MAX_PAYLOAD_BYTES = 4 * FRAME_BYTES
_HEADER = struct.Struct(">IIQI")
HEADER_BYTES = _HEADER.size
_ID = ID_PATTERN.removeprefix("^").removesuffix(r"\Z")
_NAME = re.compile(
    rf"(?P<kind>{'|'.join(KINDS)})\.(?P<run>{_ID})\.(?P<generation>\d{{1,10}})"
    r"\.(?P<rank>\d{1,5})\.(?P<first>\d{20})\.seg\Z"
)
_encoder = msgspec.msgpack.Encoder()
_decoder = MsgpackDecoder(list[bytes])


class Segment(Struct, frozen=True):
    """One file of a stream; ``size_bytes`` of it are complete frames."""

    first_seq: int
    size_bytes: int


class Frame(Struct, frozen=True):
    """A frame's location in its segment, with its undecoded array of records as ``payload``."""

    first_seq: int
    count: int
    offset: int
    end: int
    payload: memoryview


def segment_name(key: StreamKey, first_seq: int) -> str:
    """Return the file name of the stream's segment that starts at record ``first_seq``."""
    return f"{key.kind}.{key.run_id}.{key.generation}.{key.rank}.{first_seq:020d}.seg"


def parse_name(job_id: str, name: str) -> tuple[StreamKey, int] | None:
    """Parse a segment's file name into (stream, first sequence), or return None for other files."""
    match = _NAME.match(name)
    if match is None:
        return None
    kind: Kind = "logs" if match["kind"] == "logs" else "metrics"
    key = StreamKey(job_id, match["run"], int(match["generation"]), int(match["rank"]), kind)
    return key, int(match["first"])


def encode_frames(first_seq: int, records: Sequence[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield ``(number of records, frame)`` that together hold ``records``."""
    start = 0
    while start < len(records):
        end, size = start, 0
        while end < len(records) and (end == start or size + len(records[end]) <= FRAME_BYTES):
            size += len(records[end])
            end += 1
        payload = _encoder.encode(list(records[start:end]))
        header = _HEADER.pack(len(payload), 0, first_seq + start, end - start)
        checksum = zlib.crc32(payload, zlib.crc32(header))
        yield (
            end - start,
            _HEADER.pack(len(payload), checksum, first_seq + start, end - start) + payload,
        )
        start = end


def frames(data: bytes, first_seq: int, base: int = 0) -> Iterator[Frame]:
    """Yield the whole, contiguous frames of ``data``, which begins at a frame boundary.

    Stops silently at the first byte that is not a good frame that continues at ``first_seq``: a torn tail.

    Args:
        base: offset of ``data`` within its segment, added to the offsets of the frames.
    """
    view, offset = memoryview(data), 0
    while offset + _HEADER.size <= len(data):
        length, checksum, first, count = _HEADER.unpack_from(data, offset)
        body = offset + _HEADER.size
        end = body + length
        if first != first_seq or not count or length > MAX_PAYLOAD_BYTES or end > len(data):
            return
        header = _HEADER.pack(length, 0, first, count)
        if zlib.crc32(view[body:end], zlib.crc32(header)) != checksum:
            return
        yield Frame(first, count, base + offset, base + end, view[body:end])
        first_seq, offset = first_seq + count, end


def frame_bytes(header: bytes) -> int:
    """Return a frame's total size from its header, or 0 if the header is invalid."""
    length = _HEADER.unpack_from(header)[0] if len(header) >= _HEADER.size else None
    return 0 if length is None or length > MAX_PAYLOAD_BYTES else _HEADER.size + length


def stretches(data: bytes, least_bytes: int) -> Iterator[tuple[int, int, int]]:
    """Split ``data`` into runs of frames of at least ``least_bytes``, except the last, without validating them.

    Yield each run as ``(first sequence number, offset, end)``.
    """
    offset, last, unpack = 0, len(data) - _HEADER.size, _HEADER.unpack_from
    while offset <= last:
        start, enough = offset, min(offset + least_bytes, last + 1)
        while offset < enough:
            offset += HEADER_BYTES + unpack(data, offset)[0]
        yield unpack(data, start)[2], start, min(offset, len(data))


def records_of(frame: Frame) -> list[bytes]:
    """Decode a verified frame's records, or return [] if the payload or its count is invalid."""
    try:
        records = _decoder.decode(frame.payload)
    except UNDECODABLE:
        return []
    return records if len(records) == frame.count else []


def scan(path: Path, first_seq: int) -> tuple[int, int]:
    """Return a segment file's next sequence number and the size of its intact frames."""
    next_seq, size = first_seq, 0
    for frame in frames(path.read_bytes(), first_seq):
        next_seq, size = frame.first_seq + frame.count, frame.end
    return next_seq, size


def write_at(path: Path, offset: int, data: bytes) -> None:
    """Write ``data`` to ``path`` at ``offset``, creating the file but not its directory.

    What a failed earlier attempt left after ``offset`` is truncated, so a retry never mixes with
    it.

    Raises:
        OSError: the disk is full or broken; the file may hold a torn frame after ``offset``.
    """
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        os.ftruncate(handle, offset)
        view = memoryview(data)
        while view:
            written = os.pwrite(handle, view, offset)
            view, offset = view[written:], offset + written
    finally:
        os.close(handle)
