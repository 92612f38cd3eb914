"""Plain text: each line that is not empty is a sample ``{"text": line}``."""

from __future__ import annotations

from typing import Any, BinaryIO, Final

from distroml.datasets import Parsing
from distroml.runtime.datasets.formats.encodings import is_utf8
from distroml.runtime.datasets.formats.interface import Chunk, Rows, Sample, Scanned
from distroml.runtime.datasets.formats.lines import (
    BLANK,
    HEAD_BYTES,
    Cutter,
    LineFormat,
    Records,
    scan_text,
)
from distroml.runtime.datasets.index import Field

_FIELDS: Final = (Field("text", "string"),)
_LINES_TO_TELL: Final = 20


class _Lines(Records):
    def __getitem__(self, row: int, /) -> Sample:
        line = self.data[self.borders[row] : self.borders[row + 1]]
        return {"text": line.decode().rstrip("\r\n\x1a")}


class Text(LineFormat):
    name = "text"

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        return scan_text(name, stream, parsing, _scan)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        return _FIELDS, settings

    def decode(self, chunk: Chunk) -> Rows:
        return _Lines(chunk)


def _scan(cutter: Cutter) -> Scanned:
    may_be_table = cutter.parsing.format is None and _is_table(cutter.window(HEAD_BYTES))
    while lines := cutter.window():
        whole = b"".join(lines)
        is_sound = b"\0" not in whole and is_utf8(whole)
        sizes = []
        for place, line in enumerate(lines):
            if not line.strip(BLANK):
                continue
            if not is_sound and (reason := cutter.why_no_text(line)):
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


def _is_table(lines: list[bytes]) -> bool:
    """Whether several lines all have the same number of one delimiter."""
    top = [line for line in lines[:_LINES_TO_TELL] if line.strip(BLANK)]
    counts = ({line.count(delimiter) for line in top} for delimiter in b"\t;,")
    return len(top) > 2 and any(len(found) == 1 and found != {0} for found in counts)


FORMAT: Final = Text()
