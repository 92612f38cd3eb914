"""Plain text: each line, paragraph or file that is not empty is a sample ``{"text": ...}``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, BinaryIO, Final

from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats.encodings import is_utf8
from distroml.runtime.datasets.formats.interface import (
    BrokenFile,
    Chunk,
    Rows,
    Sample,
    Scanned,
    Selection,
)
from distroml.runtime.datasets.formats.lines import (
    BLANK,
    HEAD_BYTES,
    Cutter,
    LineFormat,
    Records,
    kept_lines,
    scan_text,
)
from distroml.runtime.datasets.formats.splits import is_split, refuse_mixed_splits
from distroml.runtime.datasets.index import Field

MAX_PASSAGE_BYTES = 2**28
"""The maximum size of a paragraph or document."""

_FIELDS: Final = (Field("text", "string"),)
_PROBE_LINES: Final = 20
_EMPTY: Final = (b"\n", b"\r\n", b"\r")
_FEW_DOCUMENTS: Final = 16


class _Lines(Records):
    def __getitem__(self, row: int, /) -> Sample:
        line = self.data[self.borders[row] : self.borders[row + 1]]
        return {"text": line.decode().rstrip("\r\n\x1a")}


class _Passages(Records):
    """A chunk's paragraphs or single document, with line endings normalized to LF as in Python's text mode."""

    def __init__(self, chunk: Chunk) -> None:
        lines = kept_lines(chunk)
        self._is_split = chunk.note["sample_by"] == "paragraph"
        borders = _borders(lines, is_split=self._is_split, at_end=True)
        passages = (b"".join(lines[first:end]) for first, end in pairwise(borders))
        super().__init__(chunk, [passage for passage in passages if passage.strip(BLANK)])

    def __getitem__(self, row: int, /) -> Sample:
        text = self.data[self.borders[row] : self.borders[row + 1]].decode().rstrip("\x1a")
        text = text.replace("\r\n", "\n").replace("\r", "\n")
        return {"text": text.removesuffix("\n\n") if self._is_split else text}


class Text(LineFormat):
    name = "text"
    options = ("encoding", "sample_by")

    def select(
        self, names: Sequence[str], read: Callable[[str], bytes], parsing: Parsing
    ) -> Selection:
        if parsing.sample_by != "document" or len(names) <= _FEW_DOCUMENTS:
            return super().select(names, read, parsing)
        # With many documents, some file names will mention training or testing, so only folders count as splits.
        folders = {name.rpartition("/")[0] for name in names}
        named = (f"{folder}/" for folder in folders if any(map(is_split, folder.split("/"))))
        refuse_mixed_splits(sorted(named), parsing)
        return Selection(list(names))

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        by_lines = parsing.sample_by in (None, "line")
        return scan_text(name, stream, parsing, _scan if by_lines else _scan_passages)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        return _FIELDS, settings

    def decode(self, chunk: Chunk) -> Rows:
        return _Passages(chunk) if "sample_by" in chunk.note else _Lines(chunk)


def _scan(cutter: Cutter) -> Scanned:
    may_be_table = cutter.parsing.format is None and _is_table(cutter.window(HEAD_BYTES))
    while lines := cutter.window():
        whole = b"".join(lines)
        is_valid_text = b"\0" not in whole and is_utf8(whole)
        sizes = []
        for place, line in enumerate(lines):
            if not line.strip(BLANK):
                continue
            if not is_valid_text and (reason := cutter.why_no_text(line)):
                cutter.leave_out(place, reason)
            else:
                sizes.append(len(line))
        cutter.cut(len(lines), sizes)
    scanned = cutter.scanned()
    scanned.fields = _FIELDS
    if may_be_table:
        scanned.warnings.append(
            f"{cutter.name} looks like a table, and is read as lines of text. For its columns, give --format csv."
        )
    return scanned


def _scan_passages(cutter: Cutter) -> Scanned:
    sample_by, size_bytes = cutter.parsing.sample_by, cutter.parsing.chunk_bytes
    while lines := cutter.window(size_bytes):
        borders = _borders(lines, is_split=sample_by == "paragraph", at_end=cutter.at_end)
        if len(borders) > 1:
            sizes = [_size_of(cutter, lines, first, end) for first, end in pairwise(borders)]
            cutter.cut(borders[-1], list(filter(None, sizes)))
            size_bytes = cutter.parsing.chunk_bytes
        elif size_bytes < MAX_PASSAGE_BYTES:
            size_bytes = min(2 * size_bytes, MAX_PASSAGE_BYTES)
        else:
            raise BrokenFile(
                cutter.name,
                f"the {sample_by} from line {cutter.line} on has more than {MAX_PASSAGE_BYTES:,} bytes (see --sample-by)",
            )
    scanned = cutter.scanned()
    scanned.fields, scanned.note["sample_by"] = _FIELDS, sample_by
    return scanned


def _borders(lines: list[bytes], *, is_split: bool, at_end: bool) -> list[int]:
    """Return the line indices that bound the complete paragraphs, or the complete document, in ``lines``.

    A paragraph ends with two consecutive newlines, as in Hugging Face's ``datasets``. A third belongs to the next
    paragraph.
    """
    borders = [0]
    for place, line in enumerate(lines if is_split else ()):
        if line in _EMPTY and place > borders[-1]:
            borders.append(place + 1)
    return [*borders, len(lines)] if at_end and borders[-1] < len(lines) else borders


def _size_of(cutter: Cutter, lines: list[bytes], first: int, end: int) -> int:
    """Return the size of the passage ``lines[first:end]``, or 0 if it is blank or is skipped for an invalid line."""
    whole = b"".join(lines[first:end])
    if not whole.strip(BLANK):
        return 0
    if not cutter.why_no_text(whole):
        return len(whole)
    broken = next(at for at in range(first, end) if cutter.why_no_text(lines[at]))
    cutter.skip(first, broken - first)
    cutter.leave_out(broken, cutter.why_no_text(lines[broken]), end - broken)
    return 0


def _is_table(lines: list[bytes]) -> bool:
    """Return whether the first lines look like a table, all having the same nonzero count of some delimiter."""
    top = [line for line in lines[:_PROBE_LINES] if line.strip(BLANK)]
    counts = ({line.count(delimiter) for line in top} for delimiter in b"\t;,")
    return len(top) > 2 and any(len(distinct) == 1 and distinct != {0} for distinct in counts)


FORMAT: Final = Text()
