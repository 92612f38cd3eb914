"""The CSV format, delimited by commas, semicolons, tabs or pipes, with one sample per row.

Python's ``csv`` parses the rows. ``csv_layout`` detects the delimiter and header, ``csv_dialects`` the quoting and
escaping, and ``csv_values`` the column types.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO, Final, NamedTuple

from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import csv_dialects, csv_layout, csv_values, partitions
from distroml.runtime.datasets.formats.csv_layout import Dialect, Layout, Record, filled
from distroml.runtime.datasets.formats.encodings import is_utf8
from distroml.runtime.datasets.formats.interface import (
    BrokenFile,
    BrokenSample,
    Chunk,
    Rows,
    Sample,
    Scanned,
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
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.queries.query import query_in, query_of
from distroml.runtime.datasets.schema.value_types import NUMBERS

MAX_SWALLOWED_LINES = 5_000_000
"""The limit on lines per file that are parsed again after unclosed quotes, which could take quadratic time."""

_PROBE_LINES: Final = 50
_NO_HARM: Final = (0, 0, 0)
_TOTAL: Final = re.compile(r"(?:(?:grand )?total[es]?|sum(?:me)?|gesamt):?", re.IGNORECASE)


class Csv(LineFormat):
    name = "csv"
    options = ("encoding", "delimiter", "decimal", "header_line", "quote", "escape")

    def scan(
        self, name: str, stream: BinaryIO, parsing: Parsing, settings: dict[str, Any]
    ) -> Scanned:
        return scan_text(name, stream, parsing, _scan)

    def settle(
        self, settings: dict[str, Any], fields: dict[tuple[Field, ...], str]
    ) -> tuple[tuple[Field, ...], dict[str, Any]]:
        settled, decimal = csv_values.settled(fields)
        indexes = {field.name for schema in fields for field in schema if field.is_index}
        settled = tuple(
            Field(field.name, field.type, is_index=field.name in indexes) for field in settled
        )
        return settled, {
            "columns": [[field.name, field.type] for field in settled],
            "decimal": decimal,
        }

    def decode(self, chunk: Chunk) -> Rows:
        return _Table(chunk)


class _Table(Records):
    def __init__(self, chunk: Chunk) -> None:
        self._dialect = dialect = Dialect(*chunk.note["dialect"])
        has_escapes = dialect.escape == "all" and b"\\" in chunk.data
        self._is_plain = not (dialect.is_spaced or has_escapes)
        self._quote = dialect.quote
        self._ends = "\x1a" if has_escapes else "\r\n\x1a"  # a line end may be an escaped one
        may_join = has_escapes or (dialect.has_quotes and dialect.quote.encode() in chunk.data)
        super().__init__(
            chunk, _joined(kept_lines(chunk), dialect, chunk.rows) if may_join else None
        )
        self._padding = [""] * len(chunk.note["columns"])
        self._columns = _converters(chunk)

    def __getitem__(self, row: int, /) -> Sample:
        record = self.data[self.borders[row] : self.borders[row + 1]].decode().rstrip(self._ends)
        if self._is_plain and self._quote not in record:
            cells = record.split(self._dialect.delimiter)
        else:
            cells = next(csv_layout.reader((record,), self._dialect))
        if len(cells) < len(self._padding):
            cells += self._padding
        return {name: convert(cells[place]) for name, place, convert in self._columns}


def _converters(chunk: Chunk) -> list[tuple[str, int, Callable[[str], Any]]]:
    """Return the name, position and converter of each requested column."""
    places = {name: place for place, name in enumerate(chunk.note["columns"])}
    decimals = chunk.note["decimals"].replace("?", chunk.settings.get("decimal", "."))
    query = query_in(chunk.settings)

    def converter(name: str, type: str) -> Callable[[str], Any]:
        decimal = decimals[places[name]]
        if query and query.casts.get(name) in NUMBERS:
            return csv_values.cast_converter(decimal)
        return (csv_values.judged_converter if chunk.is_judged else csv_values.converter)(
            type, decimal
        )

    return [
        (name, places[name], converter(name, type))
        for name, type in (chunk.note["types"] if chunk.is_judged else chunk.settings["columns"])
        if chunk.wanted is None or name in chunk.wanted
    ]


def _joined(lines: list[bytes], dialect: Dialect, rows: int) -> list[bytes]:
    """Group lines into CSV records, dropping blank ones. The lines must contain no header or invalid rows."""
    records = [line for line in lines if line.strip(BLANK)]
    if len(records) == rows:
        return records
    parsed_records = csv_layout.records(_texts(lines), dialect)
    records = [
        b"".join(lines[record.first : record.first + record.lines]) for record in parsed_records
    ]
    return [record for record in records if record.strip(BLANK)]


def _texts(lines: list[bytes]) -> list[str]:
    texts = [line.decode(errors="replace") for line in lines]
    if texts:
        texts[-1] = texts[-1].rstrip("\x1a")
    return texts


def _scan(cutter: Cutter) -> Scanned:
    """Scan a file with the detected dialect, trying other dialects if rows are invalid or wrongly joined."""
    layout = _layout(cutter)
    if layout is None:
        return Scanned()
    if query := query_of(cutter.parsing):
        query.check_has(cutter.name, [*layout.columns, *partitions.values_of(cutter.name)])
    usual = _Scan(cutter, layout)
    best = usual.attempt()
    for dialect in csv_dialects.others(layout.dialect, usual.signs, cutter.parsing):
        if best.harm == _NO_HARM:
            break
        cutter.rewind()
        other = _Scan(cutter, layout._replace(dialect=dialect)).attempt()
        best = min(best, other, key=lambda attempt: attempt.harm)
    if isinstance(best.outcome, BrokenSample):
        raise best.outcome
    return best.outcome


class _Attempt(NamedTuple):
    outcome: Scanned | BrokenSample
    harm: tuple[int, int, int]
    """A sort key, lower being better: (failed, negated failing line or invalid row count, rows appear joined)."""


def _layout(cutter: Cutter) -> Layout | None:
    wanted, size_bytes = (cutter.parsing.header_line or 0) + _PROBE_LINES, HEAD_BYTES
    while True:
        lines = cutter.window(size_bytes)
        is_enough = sum(1 for line in lines if line.strip(BLANK)) >= wanted
        if is_enough or cutter.at_end or size_bytes >= csv_layout.MAX_RECORD_BYTES:
            return csv_layout.layout_of(cutter.name, _texts(lines), cutter.parsing)
        size_bytes *= 4


class _Scan:
    """One pass over the rows of a file."""

    def __init__(self, cutter: Cutter, layout: Layout) -> None:
        self._cutter, self._layout = cutter, layout
        self._columns = csv_values.columns_named(layout.columns, cutter.parsing)
        self._width = len(layout.columns)
        self._needed = filled(layout.header) or self._width
        """The minimum number of cells in a row. Cells under trailing empty header cells are optional."""
        self.signs = csv_dialects.Signs()
        self._swallowed = 0
        self._has_delimiter = False
        self._first: tuple[int, list[str]] | None = None
        """The line number and cells of the first sample."""
        self._last = (0, "")
        """The line number and first cell of the latest sample."""

    def attempt(self) -> _Attempt:
        try:
            scanned = self._run()
        except BrokenSample as error:
            return _Attempt(error, (1, -error.finding.line, 0))
        return _Attempt(
            scanned, (0, scanned.skipped, self._width > 1 and self.signs.joined_line > 0)
        )

    def _run(self) -> Scanned:
        cutter, size_bytes = self._cutter, self._cutter.parsing.chunk_bytes
        while lines := cutter.window(size_bytes):
            may_grow = not cutter.at_end and size_bytes < csv_layout.MAX_RECORD_BYTES
            size_bytes = (
                cutter.parsing.chunk_bytes if self._cut(lines, may_grow) else 2 * size_bytes
            )
        return self._scanned()

    def _cut(self, lines: list[bytes], may_grow: bool) -> bool:
        """Create a chunk from the complete records in ``lines``, and return whether any lines were consumed.

        With ``may_grow``, an unterminated first record is left for a retry with more lines instead of being an error.
        """
        cutter = self._cutter
        top = min(max(self._layout.top + 1 - cutter.line, 0), len(lines))
        cutter.skip(0, top)
        whole = b"".join(lines)
        is_valid_text = b"\0" not in whole and is_utf8(whole)
        self.signs.see(whole, self._layout.dialect)
        rows, numbers, sizes, end = [], [], [], len(lines)
        for record in self._records(lines, top):
            if record.is_open and (may_grow if record.first == 0 else not cutter.at_end):
                end = record.first
                break
            data = (
                lines[record.first]
                if record.lines == 1
                else b"".join(lines[record.first : record.first + record.lines])
            )
            if self._is_sample(record, data, is_valid_text):
                rows.append(record.cells + [""] * (self._width - len(record.cells)))
                numbers.append(cutter.line + record.first)
                sizes.append(len(data))
                self._has_delimiter |= len(record.cells) > 1
                if record.lines > 1 and not self.signs.joined_line and self._are_rows(data):
                    self.signs.joined_line = numbers[-1]
        for column, values in zip(self._columns, zip(*rows, strict=False), strict=False):
            column.see(values, numbers)
        if rows:
            self._first = self._first or (numbers[0], rows[0])
            self._last = (numbers[-1], rows[-1][0])
        if end:
            cutter.cut(end, sizes)
        return end > 0

    def _records(self, lines: list[bytes], first: int) -> Iterator[Record]:
        """Yield the records from line ``first`` on, recovering from stray quotes.

        An unclosed quote consumes lines up to the next quote. If the result is not a valid row, those lines are parsed
        again.
        """
        texts = _texts(lines)
        while first < len(lines):
            for record in csv_layout.records(texts, self._layout.dialect, first):
                if self._is_cut_off(record, texts):
                    record = record._replace(is_open=True)
                elif record.lines > 1 and not self._fits(record.cells):
                    yield record._replace(lines=1, swallowed=record.lines - 1)
                    first = record.first + 1
                    break
                yield record
            else:
                return

    def _is_cut_off(self, record: Record, texts: list[str]) -> bool:
        """Return whether the record continues past the last line because that ends with an escaped newline."""
        is_last = record.first + record.lines == len(texts) and not self._cutter.at_end
        is_escaped = self._layout.dialect.escape == "all"
        return is_last and is_escaped and texts[-1].endswith(("\\\n", "\\\r"))

    def _are_rows(self, data: bytes) -> bool:
        """Return whether every line of a multi-line record has the delimiter count of a complete row.

        For a single column, this counts as evidence only in tab-separated files.
        """
        dialect = self._layout.dialect
        if dialect.escape == "all" or (self._width == 1 and dialect.delimiter != "\t"):
            return False
        delimiter = dialect.delimiter.encode()
        return all(line.count(delimiter) == self._width - 1 for line in data.splitlines() if line)

    def _fits(self, cells: list[str]) -> bool:
        return len(cells) == self._width or (
            len(cells) >= self._needed and filled(cells) <= self._width
        )

    def _is_sample(self, record: Record, data: bytes, is_valid_text: bool) -> bool:
        cutter, cells = self._cutter, record.cells
        if not data.strip(BLANK):
            return False
        # Spreadsheets save an empty row as bare delimiters. In a single column, however, "" is an empty string.
        if not record.problem and not filled(cells) and not (self._width == 1 and cells == [""]):
            cutter.skip(record.first, record.lines)
            return False
        reason = (not is_valid_text and cutter.why_no_text(data)) or record.problem
        if reason and reason == record.problem:
            if record.is_open and not cutter.at_end:
                reason += f" within {csv_layout.MAX_RECORD_BYTES:,} bytes"
            reason += " (if quotes are ordinary characters or escaped by a backslash, give --quote none or --escape)"
        if not reason and not self._fits(cells):
            reason = (
                f"the table has {self._width} columns, and this row {len(cells)} (if the table is misunderstood, "
                "give --delimiter, --header-line, --quote or --escape)"
            )
        if not reason and cells == self._layout.header and self._width > 1:
            reason = "it repeats the header"
        if reason:
            cutter.leave_out(record.first, reason, record.lines)
            self._swallowed += record.swallowed
            if self._swallowed > MAX_SWALLOWED_LINES + cutter.line:
                raise BrokenFile(cutter.name, "too many of its quotes are not closed")
        return not reason

    def _scanned(self) -> Scanned:
        layout, cutter = self._layout, self._cutter
        columns = self._columns
        while len(columns) > self._needed and not columns[-1].has_values:
            columns.pop()  # a delimiter at the end of each line makes no column
        fields, decimals = csv_values.concluded(columns, layout.dialect.delimiter, cutter.parsing)
        scanned = cutter.scanned()
        # pandas and R write the row index as the first column, with an empty name.
        unnamed = next((at for at, cell in enumerate(layout.header) if cell.strip()), 0)
        scanned.fields = tuple(
            Field(field.name, field.type, is_index=at < unnamed) for at, field in enumerate(fields)
        )
        scanned.note |= {
            "dialect": layout.dialect.noted(),
            "columns": [column.name for column in columns],
            "decimals": decimals,
        }
        if (query := query_of(cutter.parsing)) and query.judged:
            scanned.note["types"] = [
                [field.name, csv_values.type_alone(field, cutter.name)]
                for field in fields
                if field.name in query.judged
            ]
        guesses = csv_dialects.guesses(layout.dialect, self.signs, cutter.parsing)
        scanned.warnings += [f"{cutter.name}: {text}" for text in guesses]
        is_single_column = (
            len(columns) == 1
            if layout.header
            else not any(column.has_values for column in columns[1:])
        )
        if is_single_column and self._has_delimiter and not cutter.parsing.delimiter:
            scanned.warnings.append(
                f"{cutter.name} has one column, and {layout.dialect.delimiter!r} at the end of a line is taken for a "
                "delimiter. If it is a part of the text, give another --delimiter."
            )
        if layout.titles:
            scanned.warnings.append(
                f"{cutter.name}: the table begins in line {layout.titles + 1}, and what is above is passed over as its "
                "title. If that is wrong, give --header-line or --delimiter."
            )
        if self._first and _are_units(self._first[1], columns):
            scanned.warnings.append(
                f"{cutter.name}, line {self._first[0]}: the first row looks like units, with dashes and no number, and "
                "is a sample like the others. Remove it if it is none."
            )
        if _TOTAL.fullmatch(self._last[1].strip()):
            scanned.warnings.append(
                f"{cutter.name}, line {self._last[0]}: the last row looks like a total, and is a sample like the "
                "others. Remove it if it is none."
            )
        used_columns = [
            column
            for column in columns
            if not (query and query.needed) or column.name in query.needed
        ]
        scanned.warnings += [
            f"{cutter.name}, {text}" for column in used_columns for text in column.warnings
        ]
        return scanned


def _are_units(cells: list[str], columns: list[csv_values.Column]) -> bool:
    """Return whether a row looks like a row of units, with dashes and no numbers in the numeric columns.

    Units written as words turn a column into strings, which has its own warning. Dashes would pass as missing values.
    """
    in_numbers = {
        cell.strip()
        for cell, column in zip(cells, columns, strict=False)
        if {"int64", "float64"} & set(column.types.values())
    }
    return "-" in in_numbers and in_numbers <= csv_values.MISSING


FORMAT: Final = Csv()
