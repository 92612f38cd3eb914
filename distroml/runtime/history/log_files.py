"""Reads the files of one stream of log lines from any place, in either direction. Blocks its thread.

Frames can only be walked from the start of a segment, so each segment is divided once into *blocks* of a few
kilobytes. The files only grow or go, so what ``HistoryStore.held_logs`` returned stays valid in another thread.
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
"""Segments whose blocks are remembered, at about 6 KB each."""
DECODING_COST = 16
"""Decoding a block takes about so many times as long as finding that a text is not in it."""
_STYLE = re.compile(rb"\x1b\[[0-?]*[ -/]*[@-~]")


class Block(NamedTuple):
    """Whole frames of a segment."""

    first_seq: int
    offset: int
    end: int
    at: float
    """Of its first line."""


Blocks = dict[Path, list[Block]]
"""By segment, the least recently used first."""
_Part = TypeVar("_Part", Segment, Block)


class Step(NamedTuple):
    """A line, or without ``text`` how far a search has come."""

    at: float
    seq: int
    text: str | None


class Needle:
    """Plain text to search for. Colours within it do not hide it."""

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
    """One stream for one request. A segment that was dropped meanwhile has no lines."""

    def __init__(self, held: HeldStream, known: Blocks) -> None:
        self.key, self.first, self.head = held.key, held.first_seq, held.head
        self.work = 0
        """Bytes that were searched, with those that were decoded counted ``DECODING_COST`` times."""
        self._directory, self._known = held.directory, known
        self._segments = [one for one in held.segments if one.size_bytes]

    def first_time(self) -> float:
        """Of its oldest line; infinite without one."""
        return self._first_time(self._segments[0]) if self._segments else math.inf

    def seek(self, at: float) -> int:
        """The number of the first line from that time on."""
        earlier = bisect_left(self._segments, at, key=self._first_time)
        if not earlier:
            return self.first
        blocks = self._blocks(self._segments[earlier - 1])
        before = blocks[: bisect_left(blocks, at, key=lambda block: block.at)]
        start = before[-1].first_seq if before else self._segments[earlier - 1].first_seq
        later = (one.seq for one in self.steps(start, self.head) if one.at >= at)
        return next(later, self.head)

    def steps(
        self, start: int, end: int, *, backward: bool = False, needle: Needle | None = None
    ) -> Iterator[Step]:
        """The lines from ``start`` to before ``end``. With a ``needle``, each block also gives a step without text."""
        for segment in _covering(self._segments, start, end, backward):
            for block in _covering(self._blocks(segment), start, end, backward):
                time.sleep(0)  # lets the event loop's thread have the interpreter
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
