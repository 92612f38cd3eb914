"""What the formats of lines share: cutting a file between its lines, and finding them again in a chunk.

A line ends with LF, CRLF or CR. A cut's ``detail`` is the number of its first line. The file's note lists the lines that
are neither empty nor samples, such as broken ones and headers. Decoding drops these by their numbers and judges nothing
again, so it has the samples that were counted, with any version of any library.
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
"""Lines within the chunks of one file; each takes space in the index."""
HEAD_BYTES: Final = 2**16
"""How much of a file is read to detect its layout."""
BLANK: Final = b" \t\r\n\f\v\0\x1a"
"""A line of nothing else is empty. Buffers and old editors leave the last two at a file's end."""

_LF, _CR = 10, 13
_SURVEY_BYTES: Final = 2**22


class _NotUtf8(Exception):
    """A file without a known encoding has turned out to be no plain UTF-8."""


class Cutter:
    """Goes through a file: ``window`` shows the next lines, and ``cut`` makes a chunk of the first of them.

    Args:
        encoding: empty: UTF-8, until a byte says otherwise.
    """

    def __init__(self, name: str, stream: BinaryIO, parsing: Parsing, encoding: str) -> None:
        self.name, self.parsing = name, parsing
        self.stream, self.encoding = stream, encoding or encodings.UTF8
        self._is_sure = bool(encoding)
        self.rewind()

    def rewind(self) -> None:
        """Discard what was found, and begin again."""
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
        """The lines in the next ``size_bytes``, or in a chunk's size, and at least one; in UTF-8, with their ends."""
        size_bytes = size_bytes or self.parsing.chunk_bytes
        while not self._find_lines(size_bytes):
            if size_bytes >= MAX_LINE_BYTES:
                raise BrokenFile(
                    self.name, f"line {self.line} has more than {MAX_LINE_BYTES:,} bytes"
                )
            size_bytes *= 2
        return split(self.as_utf8(self._buffer[: self._ends[-1]])) if len(self._ends) else []

    def head(self) -> bytes:
        """The first bytes of the file in UTF-8, whether or not a line ends in them. Only before anything is cut."""
        self._find_lines(HEAD_BYTES)
        return encodings.as_utf8(self._buffer[:HEAD_BYTES], self.encoding)

    def as_utf8(self, data: bytes) -> bytes:
        """Whole lines of the file, in UTF-8."""
        if not self._is_sure and not encodings.is_utf8(data):
            raise _NotUtf8
        return encodings.as_utf8(data, self.encoding)

    def _find_lines(self, size_bytes: int) -> bool:
        # Some bytes more, to see whether the file continues, and whether a CR is followed by an LF.
        wanted = size_bytes + 8
        if len(self._buffer) < wanted:
            self._buffer += self.stream.read(wanted - len(self._buffer))
        self.at_end = len(self._buffer) < wanted
        ends = line_ends(self._buffer[:wanted], self.encoding)
        self._ends = ends if self.at_end else ends[ends <= size_bytes]
        return self.at_end or len(self._ends) > 0

    def skip(self, first: int, lines: int = 1) -> None:
        """These lines of the window are no samples, though nothing is wrong with them."""
        self._left_out.extend(range(self.line + first, self.line + first + lines))
        if len(self._left_out) > MAX_LEFT_OUT:
            raise BrokenFile(self.name, f"more than {MAX_LEFT_OUT:,} of its lines are no samples")

    def leave_out(self, first: int, reason: str, lines: int = 1) -> None:
        """These lines of the window are broken."""
        self._scanned.leave_out(self.name, self.line + first, reason, self.parsing)
        self.skip(first, lines)

    def why_no_text(self, line: bytes) -> str:
        """What keeps a line from being text; empty if nothing does."""
        if not encodings.is_utf8(line):
            return f"it is not {self.encoding.upper()} text (for a file in another encoding, give --encoding)"
        return "it has zero bytes, which text has not" if b"\0" in line else ""

    def cut(self, lines: int, sizes: Sequence[int]) -> None:
        """Move on by so many lines, which hold samples of these sizes."""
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
    """What a format of lines has without more ado."""

    options: tuple[str, ...] = ("encoding",)

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        refuse_mixed_splits(names, parsing)
        return Selection(list(names))


def scan_text(
    name: str, stream: BinaryIO, parsing: Parsing, scan: Callable[[Cutter], Scanned]
) -> Scanned:
    """What ``scan`` finds in a file, in the encoding that it has. Only a file that is not UTF-8 is read twice."""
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
    """Size and number of the largest samples, among those known and those from the number ``first`` on."""
    if len(known) == MAX_LONGEST and max(sizes) <= known[-1][0]:
        return known
    return heapq.nlargest(MAX_LONGEST, [*known, *zip(sizes, count(first))], key=lambda one: one[0])


def split(data: bytes) -> list[bytes]:
    """The lines of UTF-8, with their ends. Files that were joined have byte-order marks before any of them."""
    lines = data.splitlines(keepends=True)
    if not data.isascii() and codecs.BOM_UTF8 in data:
        return [line.removeprefix(codecs.BOM_UTF8) for line in lines]
    return lines


def line_ends(data: bytes, encoding: str = encodings.UTF8) -> NDArray[np.int64]:
    """The offset after each line. The last one need not have an end."""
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
    """The lines of a chunk, with their ends, but for those that the file's note lists."""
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
    """The bytes of a chunk's samples in UTF-8: sample ``n`` is ``data[borders[n] : borders[n + 1]]``.

    An object for each would take longer to make than most are used, and several times the memory of short ones.
    """

    def __init__(self, chunk: Chunk, records: list[bytes] | None = None) -> None:
        """Without ``records``, each line that is kept and not empty is one."""
        if records is None:
            data = _utf8(chunk)
            ends = line_ends(data)
            if len(ends) != chunk.rows or (b"\xef" in data and codecs.BOM_UTF8 in data):
                records = [line for line in kept_lines(chunk) if line.strip(BLANK)]
        if records is not None:
            data, ends = b"".join(records), np.cumsum([len(one) for one in records], dtype=np.int64)
        if len(ends) != chunk.rows:
            raise InvalidDataset(
                f"{chunk.file} has {len(ends)} samples in the chunk from line {chunk.detail} on, and its index says "
                f"{chunk.rows}. Register the files again."
            )
        self.data = chunk.keeper.kept(data)
        self.borders = array("q", bytes(8) + ends.tobytes())
        self.size_bytes = len(data) + 8 * len(self.borders)
