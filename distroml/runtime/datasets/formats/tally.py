"""The bookkeeping of binary formats: what a scan has found, and which samples of a chunk were left out. Pure.

In these formats a chunk's ``detail`` is the number of its first sample in the file, broken ones counted, and the note
``left_out`` has the numbers of the broken ones.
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
    """A file or a sample cannot be read. The message follows its name, such as "it ends too early"."""


class Tally:
    """Collects the chunks, the largest samples and the broken ones of one file."""

    def __init__(self, name: str, parsing: Parsing) -> None:
        self.found = Scanned()
        self.chunk_bytes = parsing.chunk_bytes
        self._name, self._parsing = name, parsing
        self._longest: list[tuple[int, int]] = []
        """A heap, with negated numbers: among equals the first stay."""
        self._first = 0
        self._kept = self._kept_before = 0
        self._query = query = query_of(parsing)
        self.wanted = query.needed if query else None
        """The fields that are read; None: all. The others are not checked."""
        self._keeps_sizes = bool(query and query.judged)

    def check_has(self, columns: Sequence[str]) -> None:
        """Raise ``InvalidDataset`` if the options name a field that a table with these columns cannot have."""
        if self._query:
            self._query.check_has(self._name, [*columns, *partitions.values_of(self._name)])

    @property
    def seen(self) -> int:
        """How many samples there were so far, broken ones too."""
        return self._kept + self.found.skipped

    def keep(self, sizes_bytes: Iterable[int]) -> None:
        """Count the next samples as good."""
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
        listed = count if self._keeps_sizes else min(count, MAX_LONGEST)
        self.keep([size_bytes] * listed)
        self._kept += count - listed

    def reject(self, reason: object) -> None:
        """Count the next sample as broken."""
        self.found.note.setdefault("left_out", []).append(self.seen)
        self.found.leave_out(self._name, self.seen + 1, _short(reason), self._parsing, "sample")

    def cut(self, offset: int, data: bytes) -> None:
        """These bytes hold the samples that were counted since the last cut."""
        if rows := self._kept - self._kept_before:
            self.found.cuts.append(Cut(offset, len(data), rows, hash_of(data), self._first))
        self._first, self._kept_before = self.seen, self._kept

    def share(self, offset: int, data: bytes) -> None:
        self.found.shared = Cut(offset, len(data), 0, hash_of(data))

    def finished(self) -> Scanned:
        self.found.longest = [(size, -place) for size, place in sorted(self._longest, reverse=True)]
        return self.found


class Tape:
    """Reads a stream once from front to back, and keeps what was read since the last cut."""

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
    """What ``walk`` finds, which is given the file's size, and raises ``Broken`` about the file as a whole."""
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
    """Of all samples in a chunk's bytes, those that were registered."""
    if not chunk.note.get("left_out"):
        return rows
    kept = kept_rows(chunk)
    return View(rows, lambda row: rows[kept[row]])


def kept_rows(chunk: Chunk) -> list[int]:
    """Their places among all."""
    left_out = chunk.note.get("left_out", [])
    at, kept = bisect_left(left_out, chunk.detail), list[int]()
    for row in itertools.count():
        if len(kept) == chunk.rows:
            break
        if at < len(left_out) and left_out[at] == chunk.detail + row:
            at += 1
        else:
            kept.append(row)
    return kept


def _short(reason: object) -> str:
    return " ".join(str(reason).split()).rstrip(".")[:MAX_REASON_CHARACTERS]
