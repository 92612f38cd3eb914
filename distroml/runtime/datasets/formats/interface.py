"""The interface of a file format: splitting files into chunks, and decoding chunks into samples."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, BinaryIO, NamedTuple, Protocol

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats.spilling import Keeper
from distroml.runtime.datasets.index import MAX_FINDINGS, Field, Finding

Sample = dict[str, Any]
"""A dict of Python values, bytes or numpy arrays. A decoded image is an array, by default uint8 [height, width, 3]."""


class BrokenFile(InvalidDataset):
    """A whole file cannot be read, whatever the options. ``on_error: skip`` leaves it out."""

    def __init__(self, file: str, reason: str, line: int = 0) -> None:
        super().__init__(
            f"{file}{f', line {line}' if line else ''}: {reason}. Repair the file, or leave it out with "
            "--exclude or --on-error skip."
        )
        self.finding = Finding(file, 0, reason)


class BrokenSample(InvalidDataset):
    """A line or a sample cannot be read, and ``on_error`` is ``refuse``."""

    def __init__(self, finding: Finding, unit: str) -> None:
        super().__init__(
            f"{finding.file}, {unit} {finding.line}: {finding.reason}. Repair it, or leave out broken {unit}s "
            "with --on-error skip."
        )
        self.finding = finding


class Cut(NamedTuple):
    """A byte range of a file that holds whole samples."""

    offset: int
    length: int
    rows: int
    hash: bytes
    """The hash of the bytes, from ``index.hash_of``."""
    detail: int = 0


@dataclass
class Scanned:
    """The result of scanning one file."""

    cuts: list[Cut] = field(default_factory=list)
    shared: Cut | None = None
    """The byte range that every chunk of the file needs for decoding. Its ``rows`` is 0."""
    note: dict[str, Any] = field(default_factory=dict)
    """The file's decoding metadata, as plain values.

    The index stores each distinct note once, so bulky data that is unique to a file belongs in ``shared``.
    """
    fields: tuple[Field, ...] = ()
    longest: list[tuple[int, int]] = field(default_factory=list)
    """The size and position within the file of each of the largest samples."""
    sizes: array[int] = field(default_factory=lambda: array("q"))
    """The sizes of all samples, if a filter or cast may drop the largest. Line-based formats need not report them."""
    unpacked_bytes: int = 0
    """The largest decompressed chunk size, or 0 if the chunks are not compressed."""
    skipped: int = 0
    findings: list[Finding] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """Warnings for the user who registers the file, such as settings that were guessed."""
    image_losses: set[str] = field(default_factory=set)
    """The properties of the file's images that conversion to RGB loses."""

    def leave_out(
        self, name: str, line: int, reason: str, parsing: Parsing, unit: str = "line"
    ) -> None:
        """Record an invalid line or sample as skipped, or raise ``BrokenSample`` if ``on_error`` is ``refuse``."""
        finding = Finding(name, line, reason)
        if parsing.on_error == "refuse":
            raise BrokenSample(finding, unit)
        self.skipped += 1
        if len(self.findings) < MAX_FINDINGS:
            self.findings.append(finding)


@dataclass(frozen=True)
class Chunk:
    """The input to ``Format.decode``: a chunk's verified bytes, without file-level compression, and their context."""

    data: bytes
    file: str
    file_bytes: int
    offset: int
    rows: int
    detail: int
    shared: bytes
    note: dict[str, Any]
    settings: dict[str, Any]
    keeper: Keeper = field(default_factory=Keeper)
    """Stores the buffers that the decoded rows retain, in memory or in a temporary file."""
    wanted: frozenset[str] | None = None
    """The requested fields, or None for all. A format need not decode the others."""
    is_judged: bool = False
    """Whether the samples are decoded to evaluate filters and casts, and so must not depend on other files."""


@dataclass(frozen=True)
class Selection:
    """The files that hold samples, and the settings that their manifests declare."""

    names: list[str]
    settings: dict[str, Any] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


class Rows(Protocol):
    """The samples of a chunk. Each is decoded on access, and the caller may modify it."""

    @property
    def size_bytes(self) -> int:
        """The approximate memory use of the rows."""
        ...

    def __getitem__(self, row: int, /) -> Sample: ...


class View:
    """``Rows`` whose samples are computed from other rows by the function ``get``."""

    # Storing ``get`` in the ``__getitem__`` slot saves a method call per sample.
    __slots__ = ("__getitem__", "_rows")

    def __init__(self, rows: Rows, get: Callable[[int], Sample]) -> None:
        self._rows = rows
        self.__getitem__ = get

    @property
    def size_bytes(self) -> int:
        return self._rows.size_bytes


class Joined:
    """The concatenation of several ``Rows``, whose lengths are given by ``rows``."""

    def __init__(self, parts: Sequence[Rows], rows: Sequence[int]) -> None:
        self._parts = parts
        self._firsts = [0, *accumulate(rows[:-1])]

    @property
    def size_bytes(self) -> int:
        return sum(part.size_bytes for part in self._parts)

    def __getitem__(self, row: int, /) -> Sample:
        part = bisect_right(self._firsts, row) - 1
        return self._parts[part][row - self._firsts[part]]


class Format(Protocol):
    """A file format that can select data files, split them into chunks, and decode the chunks.

    For unreadable input, every method raises ``InvalidDataset`` with the file, the position and a remedy.

    A new dataset version rescans all files if its settings differ. A format whose settings grow with its files
    therefore also defines ``settings_for(name, settings)``, which returns the settings that one file's scan depends on.
    """

    name: str
    options: tuple[str, ...]
    """The format-specific fields of ``Parsing`` that this format supports."""

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        """Select the files that hold samples from this format's files and manifests (``detection.MANIFESTS``).

        ``read`` returns the contents of a small file, such as MDS's ``index.json``.
        """
        ...

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        """Split a file into chunks of about ``parsing.chunk_bytes``. The stream is seekable and already decompressed."""
        ...

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        """Return the final fields and settings of the dataset. ``fields`` maps each distinct schema to its first file."""
        ...

    def decode(self, chunk: Chunk) -> Rows: ...
