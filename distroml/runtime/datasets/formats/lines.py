"""Common code for line-based formats: splitting a file at line boundaries, and locating the lines in a chunk.

A line ends with LF, CRLF or CR. A chunk's ``detail`` is the number of its first line. The file's decoding metadata
(``note``) lists the non-empty lines that are not samples, such as headers and invalid lines. Decoding drops these by
number without validating again, so it yields exactly the indexed samples with any version of any library.
"""

from __future__ import annotations

import codecs
import heapq
from array import array
from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, BinaryIO, Final

import numpy as np
from numpy.typing import NDArray

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import encodings
from distroml.runtime.datasets.formats.interface import BrokenFile, Chunk, Cut, Scanned, Selection
from distroml.runtime.datasets.formats.splits import refuse_mixed_splits
from distroml.runtime.datasets.index import MAX_LONGEST, hash_of

MAX_LINE_BYTES = 2**28
MAX_LEFT_OUT = 1_000_000
"""The maximum number of skipped lines within one file's chunks, since each takes space in the index."""
HEAD_BYTES: Final = 2**16
"""How much of a file is read to detect its layout."""
BLANK: Final = b" \t\r\n\f\v\0\x1a"
"""The bytes that a blank line may contain. Buffers and old editors leave NUL and Ctrl-Z at the end of a file."""

_LF, _CR = 10, 13
_SURVEY_BYTES: Final = 2**22


class _NotUtf8(Exception):
    """Raised when a file that was assumed to be UTF-8 turns out not to be."""


class Cutter:
    """Splits a text file into chunks: ``window`` peeks at the next lines, and ``cut`` consumes some as a chunk.

    Args:
        encoding: the file's encoding, or an empty string to assume UTF-8 and raise ``_NotUtf8`` if that is wrong.
    """

    def __init__(self, name: str, stream: BinaryIO, parsing: Parsing, encoding: str) -> None:
        self.name, self.parsing = name, parsing
        self.stream, self.encoding = stream, encoding or encodings.UTF8
        self._is_sure = bool(encoding)
        self.rewind()

    def rewind(self) -> None:
        """Discard all results and restart from the start of the file."""
        self.stream.seek(0)
        self.line = 1
        """The number of the window's first line."""
        self.at_end = False
        """Whether the window has the file's last line."""
        self._buffer, self._offset, self._rows = b"", 0, 0
        self._ends: NDArray[np.int64] = np.zeros(0, np.int64)
        self._left_out = array("q")
        self._scanned = Scanned()

    def window(self, size_bytes: int = 0) -> list[bytes]:
        """Return the complete lines in the next ``size_bytes`` (default: the chunk size) without consuming them.

        Lines are in UTF-8 and keep their line endings. The window grows to hold at least one line, unless the file has
        ended.
        """
        size_bytes = size_bytes or self.parsing.chunk_bytes
        while not self._find_lines(size_bytes):
            if size_bytes >= MAX_LINE_BYTES:
                raise BrokenFile(
                    self.name, f"line {self.line} has more than {MAX_LINE_BYTES:,} bytes"
                )
            size_bytes *= 2
        return split(self.as_utf8(self._buffer[: self._ends[-1]])) if len(self._ends) else []

    def head(self) -> bytes:
        """Return the file's first bytes in UTF-8, regardless of line boundaries. Call this before the first ``cut``."""
        self._find_lines(HEAD_BYTES)
        return encodings.as_utf8(self._buffer[:HEAD_BYTES], self.encoding)

    def as_utf8(self, data: bytes) -> bytes:
        """Transcode complete lines of the file to UTF-8."""
        if not self._is_sure and not encodings.is_utf8(data):
            raise _NotUtf8
        return encodings.as_utf8(data, self.encoding)

    def _find_lines(self, size_bytes: int) -> bool:
        # Read a few extra bytes, to see whether the file continues and whether a CR is followed by an LF.
        wanted = size_bytes + 8
        if len(self._buffer) < wanted:
            self._buffer += self.stream.read(wanted - len(self._buffer))
        self.at_end = len(self._buffer) < wanted
        ends = line_ends(self._buffer[:wanted], self.encoding)
        self._ends = ends if self.at_end else ends[ends <= size_bytes]
        return self.at_end or len(self._ends) > 0

    def skip(self, first: int, lines: int = 1) -> None:
        """Exclude lines of the window from the samples, without counting them as errors."""
        self._left_out.extend(range(self.line + first, self.line + first + lines))
        if len(self._left_out) > MAX_LEFT_OUT:
            raise BrokenFile(self.name, f"more than {MAX_LEFT_OUT:,} of its lines are no samples")

    def leave_out(self, first: int, reason: str, lines: int = 1) -> None:
        """Record lines of the window as invalid, or raise ``BrokenSample`` if errors are not to be skipped."""
        self._scanned.leave_out(self.name, self.line + first, reason, self.parsing)
        self.skip(first, lines)

    def why_no_text(self, line: bytes) -> str:
        """Return why a line is not valid text, or an empty string if it is valid."""
        if not encodings.is_utf8(line):
            return f"it is not {self.encoding.upper()} text (for a file in another encoding, give --encoding)"
        return "it has zero bytes, which text has not" if b"\0" in line else ""

    def cut(self, lines: int, sizes: Sequence[int]) -> None:
        """Consume the window's first ``lines`` lines as a chunk whose samples have the given ``sizes``."""
        length = int(self._ends[lines - 1])
        if sizes:
            digest = hash_of(memoryview(self._buffer)[:length])
            self._scanned.cuts.append(Cut(self._offset, length, len(sizes), digest, self.line))
            self._scanned.longest = longest(self._scanned.longest, sizes, self._rows)
        else:  # lines outside of all chunks, such as a spreadsheet's million empty rows, take no space
            del self._left_out[bisect_left(self._left_out, self.line) :]
        self._buffer = self._buffer[length:]
        self._offset += length
        self._rows += len(sizes)
        self.line += lines

    def scanned(self) -> Scanned:
        if self.encoding != encodings.UTF8:
            self._scanned.note["encoding"] = self.encoding
        if self._left_out:
            self._scanned.note["left_out"] = np.array(self._left_out, "<i8").tobytes()
        return self._scanned


class LineFormat:
    """The base class of line-based formats, with their default options and file selection."""

    options: tuple[str, ...] = ("encoding",)

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        refuse_mixed_splits(names, parsing)
        return Selection(list(names))


def scan_text(
    name: str, stream: BinaryIO, parsing: Parsing, scan: Callable[[Cutter], Scanned]
) -> Scanned:
    """Detect a text file's encoding and run ``scan`` on it, starting over if the assumed UTF-8 proves wrong."""
    stream.seek(0)
    encoding = encodings.of_head(stream.read(HEAD_BYTES), parsing.encoding)
    try:
        return scan(Cutter(name, stream, parsing, encoding))
    except _NotUtf8:
        stream.seek(0)
    blocks = iter(lambda: stream.read(_SURVEY_BYTES) + stream.readline(_SURVEY_BYTES), b"")
    encoding = encodings.of_contents(blocks)
    scanned = scan(Cutter(name, stream, parsing, encoding))
    if encoding == encodings.WESTERN:
        scanned.warnings.append(
            f"{name} is not UTF-8, and is read as Latin-1 (Windows-1252). If it is something else, give --encoding."
        )
    return scanned


def longest(
    known: list[tuple[int, int]], sizes: Sequence[int], first: int
) -> list[tuple[int, int]]:
    """Merge samples numbered from ``first`` into ``known``, the (size, number) pairs of the largest samples."""
    if len(known) == MAX_LONGEST and max(sizes) <= known[-1][0]:
        return known
    return heapq.nlargest(
        MAX_LONGEST, [*known, *zip(sizes, count(first))], key=lambda entry: entry[0]
    )


def split(data: bytes) -> list[bytes]:
    """Split UTF-8 into lines with their endings, dropping the byte-order marks that concatenated files leave."""
    lines = data.splitlines(keepends=True)
    if not data.isascii() and codecs.BOM_UTF8 in data:
        return [line.removeprefix(codecs.BOM_UTF8) for line in lines]
    return lines


def line_ends(data: bytes, encoding: str = encodings.UTF8) -> NDArray[np.int64]:
    """Return the end offset of each line, including a last line without a newline."""
    unit = np.dtype(encodings.UNITS.get(encoding, "u1"))
    units = np.frombuffer(data, unit, len(data) // unit.itemsize)
    is_end = units == _LF
    if b"\r" in data:
        is_lone = units == _CR
        is_lone[:-1] &= ~is_end[1:]
        is_end |= is_lone
    ends = (np.flatnonzero(is_end) + 1) * unit.itemsize
    if data and (not len(ends) or ends[-1] < len(data)):
        return np.append(ends, len(data))
    return ends


def kept_lines(chunk: Chunk) -> list[bytes]:
    """Return a chunk's lines with their endings, except those that the index lists as skipped."""
    lines: list[Any] = split(_utf8(chunk))
    numbers = np.frombuffer(chunk.note.get("left_out", b""), "<i8")
    first, last = np.searchsorted(numbers, [chunk.detail, chunk.detail + len(lines)])
    if first == last:
        return lines
    for number in numbers[first:last].tolist():
        lines[number - chunk.detail] = None
    return [line for line in lines if line is not None]


def _utf8(chunk: Chunk) -> bytes:
    return encodings.as_utf8(chunk.data, chunk.note.get("encoding", encodings.UTF8))


class Records:
    """A chunk's samples as one UTF-8 buffer, in which sample ``n`` is ``data[borders[n] : borders[n + 1]]``.

    Creating an object per sample would dominate the read time, and multiply the memory use of short samples.
    """

    def __init__(self, chunk: Chunk, records: list[bytes] | None = None) -> None:
        """Store ``records``, which default to the chunk's lines that are neither blank nor skipped."""
        if records is None:
            data = _utf8(chunk)
            ends = line_ends(data)
            if len(ends) != chunk.rows or (b"\xef" in data and codecs.BOM_UTF8 in data):
                records = [line for line in kept_lines(chunk) if line.strip(BLANK)]
        if records is not None:
            data, ends = (
                b"".join(records),
                np.cumsum([len(record) for record in records], dtype=np.int64),
            )
        if len(ends) != chunk.rows:
            raise InvalidDataset(
                f"{chunk.file} has {len(ends)} samples in the chunk from line {chunk.detail} on, and its index says "
                f"{chunk.rows}. Register the files again."
            )
        self.data = chunk.keeper.kept(data)
        self.borders = array("q", bytes(8) + ends.tobytes())
        self.size_bytes = len(data) + 8 * len(self.borders)
