"""Blocking reads of one log stream's files, from any position and in either direction.

Frames can only be parsed from the start of a segment, so each segment is indexed once into *blocks* of a few kilobytes.
Files are only appended to or deleted, so the result of ``HistoryStore.held_logs`` stays valid in another thread.
"""

from __future__ import annotations

import math
import re
import time
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple, TypeVar

from distroml.common.lru import trim
from distroml.runtime.history.records import UndecodableRecord, decode_log, record_time
from distroml.runtime.history.storage import segments
from distroml.runtime.history.storage.segments import Segment
from distroml.runtime.history.storage.streams import HeldStream

BLOCK_BYTES = 16 * 1024
INDEXED_SEGMENTS = 2048
"""The number of segments whose block index is cached, at about 6 KB each."""
DECODING_COST = 16
"""The approximate cost of decoding a block, relative to searching its raw bytes."""
_STYLE = re.compile(rb"\x1b\[[0-?]*[ -/]*[@-~]")


class Block(NamedTuple):
    """A range of complete frames within a segment."""

    first_seq: int
    offset: int
    end: int
    at: float
    """The timestamp of the block's first line."""


Blocks = dict[Path, list[Block]]
"""A cache of block indexes by segment path, least recently used first."""
_Part = TypeVar("_Part", Segment, Block)


class Step(NamedTuple):
    """A log line, or a search progress marker if ``text`` is None."""

    at: float
    seq: int
    text: str | None


class Needle:
    """A literal search string that also matches across ANSI escape sequences."""

    def __init__(self, text: str, *, match_case: bool) -> None:
        self._match_case, self._is_ascii = match_case, text.isascii()
        self._bytes = self._folded(text.encode(errors="replace"))

    def is_in(self, data: bytes) -> bool:
        if self._bytes in self._folded(data):
            return True
        return b"\x1b[" in data and self._bytes in self._folded(_STYLE.sub(b"", data))

    def _folded(self, data: bytes) -> bytes:
        if self._match_case:
            return data
        if self._is_ascii:
            return data.lower()
        # Only the sigma's lower case depends on the letters around it.
        return data.decode(errors="replace").lower().replace("ς", "σ").encode()


class LogFiles:
    """A reader of one log stream for one request. Segments deleted in the meantime read as empty."""

    def __init__(self, held: HeldStream, known: Blocks) -> None:
        self.key, self.first, self.head = held.key, held.first_seq, held.head
        self.work = 0
        """The cost of reads so far: the bytes read, plus ``DECODING_COST`` for each byte that was also decoded."""
        self._directory, self._known = held.directory, known
        self._segments = [segment for segment in held.segments if segment.size_bytes]

    def first_time(self) -> float:
        """Return the timestamp of the oldest line, or infinity if there is none."""
        return self._first_time(self._segments[0]) if self._segments else math.inf

    def seek(self, at: float) -> int:
        """Return the sequence number of the first line at or after time ``at``."""
        earlier = bisect_left(self._segments, at, key=self._first_time)
        if not earlier:
            return self.first
        blocks = self._blocks(self._segments[earlier - 1])
        before = blocks[: bisect_left(blocks, at, key=lambda block: block.at)]
        start = before[-1].first_seq if before else self._segments[earlier - 1].first_seq
        later = (step.seq for step in self.steps(start, self.head) if step.at >= at)
        return next(later, self.head)

    def steps(
        self, start: int, end: int, *, backward: bool = False, needle: Needle | None = None
    ) -> Iterator[Step]:
        """Yield the lines with sequence numbers in ``[start, end)``.

        With a ``needle``, yield only matching lines, plus a progress marker for each block.
        """
        for segment in _covering(self._segments, start, end, backward):
            for block in _covering(self._blocks(segment), start, end, backward):
                time.sleep(0)  # yield the GIL to the event loop's thread
                if needle and not backward and block.first_seq > start:
                    yield Step(block.at, block.first_seq - 1, None)
                lines = self._lines(segment, block, needle)
                for seq, raw in reversed(lines) if backward else lines:
                    if start <= seq < end and (step := _decoded(seq, raw, needle)):
                        yield step
                if needle and backward:
                    yield Step(block.at, max(start, block.first_seq), None)

    def _lines(
        self, segment: Segment, block: Block, needle: Needle | None
    ) -> list[tuple[int, bytes]]:
        data = self._read(segment, block.offset, block.end)
        self.work += len(data)
        if needle and not needle.is_in(data):
            return []
        self.work += DECODING_COST * len(data)
        return [
            numbered
            for frame in segments.frames(data, block.first_seq)
            for numbered in enumerate(segments.records_of(frame), frame.first_seq)
        ]

    def _blocks(self, segment: Segment) -> list[Block]:
        path = self._path(segment)
        blocks = self._known.pop(path, [])
        if not blocks or blocks[-1].end < segment.size_bytes:
            base = blocks[-1].offset if blocks else 0
            data = self._read(segment, base, segment.size_bytes)
            self.work += len(data)
            blocks = blocks[:-1] + [
                Block(seq, base + offset, base + end, _time_of(data[offset:end], seq))
                for seq, offset, end in segments.stretches(data, BLOCK_BYTES)
            ]
        self._known[path] = blocks
        trim(self._known, INDEXED_SEGMENTS)
        return blocks

    def _first_time(self, segment: Segment) -> float:
        if blocks := self._known.get(self._path(segment)):
            return blocks[0].at
        size = segments.frame_bytes(self._read(segment, 0, segments.HEADER_BYTES))
        return _time_of(self._read(segment, 0, size), segment.first_seq)

    def _path(self, segment: Segment) -> Path:
        return self._directory / segments.segment_name(self.key, segment.first_seq)

    def _read(self, segment: Segment, offset: int, end: int) -> bytes:
        try:
            with self._path(segment).open("rb", buffering=0) as file:
                file.seek(offset)
                return file.read(end - offset)
        except FileNotFoundError:
            return b""


def _covering(parts: list[_Part], start: int, end: int, backward: bool) -> list[_Part]:
    first = bisect_right(parts, start, key=lambda part: part.first_seq) - 1
    last = bisect_left(parts, end, key=lambda part: part.first_seq)
    chosen = parts[max(0, first) : last] if start < end else []
    return chosen[::-1] if backward else chosen


def _time_of(data: bytes, first_seq: int) -> float:
    frame = next(segments.frames(data, first_seq), None)
    records = segments.records_of(frame) if frame else []
    return record_time("logs", records[0]) if records else 0.0


def _decoded(seq: int, raw: bytes, needle: Needle | None) -> Step | None:
    try:
        record = decode_log(raw)
    except UndecodableRecord:
        return None
    if needle and not needle.is_in(record.line.encode()):
        return None
    return Step(record.at, seq, record.line)
