"""What a format of files can do: be cut into chunks, and give the samples of a chunk."""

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
"""Values are plain Python values, bytes or numpy arrays. A decoded image is an array, by default uint8 [height, width, 3]."""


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
    """Bytes of a file that hold whole samples."""

    offset: int
    length: int
    rows: int
    hash: bytes
    """``index.hash_of`` the bytes."""
    detail: int = 0


@dataclass
class Scanned:
    """What was found in one file."""

    cuts: list[Cut] = field(default_factory=list)
    shared: Cut | None = None
    """What decoding any of its chunks needs; ``rows`` is 0."""
    note: dict[str, Any] = field(default_factory=dict)
    """Plain values that decoding needs. They are in the index, so what differs from file to file belongs into ``shared``."""
    fields: tuple[Field, ...] = ()
    longest: list[tuple[int, int]] = field(default_factory=list)
    """Size and number, within the file, of its largest samples."""
    sizes: array[int] = field(default_factory=lambda: array("q"))
    """Of all its samples, where a filter or a cast may leave out the largest. Formats of lines need not report them."""
    unpacked_bytes: int = 0
    """The most that one of its chunks unpacks to; 0 where they are not compressed."""
    skipped: int = 0
    findings: list[Finding] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """Sentences for whoever registers the file, such as what was detected and could be otherwise."""
    image_losses: set[str] = field(default_factory=set)
    """What RGB does not keep of its images."""

    def leave_out(
        self, name: str, line: int, reason: str, parsing: Parsing, unit: str = "line"
    ) -> None:
        """Count a broken line or sample, or raise ``BrokenSample``, as ``on_error`` says."""
        finding = Finding(name, line, reason)
        if parsing.on_error == "refuse":
            raise BrokenSample(finding, unit)
        self.skipped += 1
        if len(self.findings) < MAX_FINDINGS:
            self.findings.append(finding)


@dataclass(frozen=True)
class Chunk:
    """A chunk as it is decoded; its bytes are verified, and no longer compressed as a file."""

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
    """What rows hold on to goes through it."""
    wanted: frozenset[str] | None = None
    """The fields that are asked for; None: all. A format need not decode the others."""
    is_judged: bool = False
    """Its samples are for the filter and the casts, so their values must not depend on other files."""


@dataclass(frozen=True)
class Selection:
    """The files that are samples, and what the others declare about them."""

    names: list[str]
    settings: dict[str, Any] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


class Rows(Protocol):
    """The samples of a chunk. Each is decoded when it is asked for, and is the caller's to change."""

    @property
    def size_bytes(self) -> int:
        """About how much memory they take."""
        ...

    def __getitem__(self, row: int, /) -> Sample: ...


class View:
    """Samples that ``get`` makes of those of other rows."""

    # As a slot, ``get`` is called with no method in between.
    __slots__ = ("__getitem__", "_rows")

    def __init__(self, rows: Rows, get: Callable[[int], Sample]) -> None:
        self._rows = rows
        self.__getitem__ = get

    @property
    def size_bytes(self) -> int:
        return self._rows.size_bytes


class Joined:
    """The samples of several parts, each with so many ``rows``, one after the other."""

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
    """Each method raises ``InvalidDataset`` for what it cannot read, with file, place and what to do.

    A new version scans all files again if its settings differ. A format whose settings grow with its files therefore also has
    ``settings_for(name, settings)``, which gives all of them that the scan of this one file depends on.
    """

    name: str
    options: tuple[str, ...]
    """The fields of ``Parsing`` that only some formats have, and this one reads."""

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        """Which files hold samples, among those of this format and its manifests (``detection.MANIFESTS``).

        ``read`` gives a whole small file, such as MDS's ``index.json``.
        """
        ...

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        """Cut a file into chunks of about ``parsing.chunk_bytes``. The stream can seek, and is no longer compressed."""
        ...

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        """The fields and settings of the whole dataset, from the fields that files have, each with the first such file."""
        ...

    def decode(self, chunk: Chunk) -> Rows: ...
