"""Bookkeeping for scans of binary formats: chunk boundaries, sample sizes and skipped samples.

In these formats, a chunk's ``detail`` is the position of its first sample in the file, counting invalid samples. The
key ``left_out`` in the file's decoding metadata (``note``) lists the positions of the invalid samples.
"""

from __future__ import annotations

import heapq
import itertools
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from typing import BinaryIO

from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import partitions
from distroml.runtime.datasets.formats.interface import (
    BrokenFile,
    Chunk,
    Cut,
    Rows,
    Scanned,
    View,
)
from distroml.runtime.datasets.index import MAX_LONGEST, hash_of
from distroml.runtime.datasets.queries.query import query_of

MAX_REASON_CHARACTERS = 300


class Broken(ValueError):
    """Raised when a file or sample is unreadable. The message is a clause to follow its name, like "it is cut off"."""


class Tally:
    """Accumulates the chunks, largest samples and invalid samples of one file during a scan."""

    def __init__(self, name: str, parsing: Parsing) -> None:
        self.found = Scanned()
        self.chunk_bytes = parsing.chunk_bytes
        self._name, self._parsing = name, parsing
        self._longest: list[tuple[int, int]] = []
        """A heap of (size, negated sample number), so that the earliest samples win ties."""
        self._first = 0
        self._kept = self._kept_before = 0
        self._query = query = query_of(parsing)
        self.wanted = query.needed if query else None
        """The fields to read and validate, or None for all."""
        self._keeps_sizes = bool(query and query.judged)

    def check_has(self, columns: Sequence[str]) -> None:
        """Raise ``InvalidDataset`` if the options name a field that a table with these columns cannot have."""
        if self._query:
            self._query.check_has(self._name, [*columns, *partitions.values_of(self._name)])

    @property
    def seen(self) -> int:
        """The number of samples seen so far, including invalid ones."""
        return self._kept + self.found.skipped

    def keep(self, sizes_bytes: Iterable[int]) -> None:
        """Record the next samples, which have the given sizes, as valid."""
        if self._keeps_sizes:
            self.found.sizes.extend(sizes_bytes := list(sizes_bytes))
        longest = self._longest
        for size_bytes in sizes_bytes:
            if len(longest) < MAX_LONGEST:
                heapq.heappush(longest, (size_bytes, -self._kept))
            elif size_bytes > longest[0][0]:
                heapq.heapreplace(longest, (size_bytes, -self._kept))
            self._kept += 1

    def keep_alike(self, count: int, size_bytes: int) -> None:
        """Record ``count`` valid samples of equal size."""
        listed = count if self._keeps_sizes else min(count, MAX_LONGEST)
        self.keep([size_bytes] * listed)
        self._kept += count - listed

    def reject(self, reason: object) -> None:
        """Record the next sample as invalid, or raise ``BrokenSample`` if errors are not to be skipped."""
        self.found.note.setdefault("left_out", []).append(self.seen)
        self.found.leave_out(self._name, self.seen + 1, _short(reason), self._parsing, "sample")

    def cut(self, offset: int, data: bytes) -> None:
        """Record ``data`` as the chunk with the samples counted since the previous chunk, unless none is valid."""
        if rows := self._kept - self._kept_before:
            self.found.cuts.append(Cut(offset, len(data), rows, hash_of(data), self._first))
        self._first, self._kept_before = self.seen, self._kept

    def share(self, offset: int, data: bytes) -> None:
        """Record ``data`` as the section that all chunks of the file need for decoding."""
        self.found.shared = Cut(offset, len(data), 0, hash_of(data))

    def finished(self) -> Scanned:
        self.found.longest = [(size, -place) for size, place in sorted(self._longest, reverse=True)]
        return self.found


class Tape:
    """Reads a stream once from front to back, buffering everything since the last chunk boundary."""

    def __init__(self, stream: BinaryIO, size_bytes: int) -> None:
        self._stream, self._size_bytes = stream, size_bytes
        self._kept = bytearray()
        self.start = 0

    def read(self, begin: int, end: int) -> bytes:
        if begin < self.start:
            raise Broken("its parts overlap, or are out of order")
        have = self.start + len(self._kept)
        if (missing := min(end, self._size_bytes) - have) > 0:
            self._kept += read_exactly(self._stream, have, missing)
        return bytes(memoryview(self._kept)[begin - self.start : end - self.start])

    def cut(self, end: int, tally: Tally) -> None:
        tally.cut(self.start, self.read(self.start, end))
        del self._kept[: end - self.start]
        self.start = end


def scan_with(
    walk: Callable[[Tally, int], None], name: str, stream: BinaryIO, parsing: Parsing
) -> Scanned:
    """Scan a file by calling ``walk`` with a new ``Tally``, which collects the results, and the file size.

    ``Broken`` errors are converted to ``BrokenFile``.
    """
    size_bytes = stream.seek(0, 2)
    tally = Tally(name, parsing)
    try:
        walk(tally, size_bytes)
    except Broken as error:
        raise BrokenFile(name, _short(error)) from None
    return tally.finished()


def read_exactly(stream: BinaryIO, offset: int, length: int) -> bytes:
    stream.seek(offset)
    data = stream.read(length)
    if len(data) != length:
        raise Broken("it is cut off")
    return data


def without_left_out(rows: Rows, chunk: Chunk) -> Rows:
    """Wrap a chunk's rows to hide the samples that were skipped as invalid at registration."""
    if not chunk.note.get("left_out"):
        return rows
    positions = kept_rows(chunk)
    return View(rows, lambda row: rows[positions[row]])


def kept_rows(chunk: Chunk) -> list[int]:
    """Return the positions of the valid samples among all samples in a chunk."""
    left_out = chunk.note.get("left_out", [])
    at, positions = bisect_left(left_out, chunk.detail), list[int]()
    for row in itertools.count():
        if len(positions) == chunk.rows:
            break
        if at < len(left_out) and left_out[at] == chunk.detail + row:
            at += 1
        else:
            positions.append(row)
    return positions


def _short(reason: object) -> str:
    return " ".join(str(reason).split()).rstrip(".")[:MAX_REASON_CHARACTERS]
