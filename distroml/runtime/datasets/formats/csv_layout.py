"""Detects the layout of a CSV file: its delimiter, leading title lines and header."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice, pairwise
from typing import Final, NamedTuple

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import csv_escapes
from distroml.runtime.datasets.formats.csv_values import MISSING
from distroml.runtime.datasets.formats.lines import MAX_LINE_BYTES

MAX_RECORD_BYTES = 2**24
"""The size after which an open quote is considered unclosed."""
MAX_COLUMNS = 100_000

_DELIMITERS: Final = "\t;,|"
"""The candidate delimiters. On a tie the earlier wins, since values contain commas more often than semicolons."""
_PROBE_RECORDS: Final = 200
_DECLARATION: Final = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_SINGLE_QUOTED: Final = re.compile(r"'[^']*'(?:[\t;,|] ?'[^']*')+\s*")
_NUMBER: Final = re.compile(r"[-+]?[0-9]+(?:[.,][0-9]+)*(?:[eE][-+]?[0-9]+)?")
_YEAR: Final = re.compile(r"(?:1[89]|2[01])[0-9]{2}")


class Dialect(NamedTuple):
    delimiter: str
    is_spaced: bool = False
    """Whether each delimiter is followed by a space that is not part of the value."""
    has_quotes: bool = True
    quote: str = '"'
    escape: str = "none"
    """The escape mode, with the same values as ``Parsing.escape``."""

    def noted(self) -> list[str | bool]:
        """Serialize the dialect for the index, omitting a default quote and escape so that digests stay stable."""
        return list(self[:3] if self == Dialect(*self[:3]) else self)


class Record(NamedTuple):
    """A parsed CSV row, which spans several lines if it has quoted newlines."""

    first: int
    """The index of the record's first line in the parsed lines."""
    lines: int
    cells: list[str]
    problem: str = ""
    is_open: bool = False
    """Whether the input ended inside a quoted value."""
    swallowed: int = 0
    """The number of additional lines consumed before the record turned out to be invalid."""


class Layout(NamedTuple):
    dialect: Dialect
    columns: list[str]
    header: list[str]
    """The header's cells as written, or an empty list if there is no header."""
    titles: int
    """The number of title lines above the header."""
    top: int
    """The number of lines above the first data row."""


def reader(lines: Iterable[str], dialect: Dialect) -> Iterator[list[str]]:
    # The limit is process-wide, and the default of 128 KiB is too small for a document in a cell.
    if csv.field_size_limit() < MAX_LINE_BYTES:
        csv.field_size_limit(MAX_LINE_BYTES)
    if dialect.escape == "all":
        rows = reader(csv_escapes.hidden(lines), dialect._replace(escape="none"))
        return map(csv_escapes.shown, rows)
    if dialect.escape == "quoted":
        lines = csv_escapes.doubled(lines, dialect.delimiter, dialect.quote)
    return csv.reader(
        lines,
        delimiter=dialect.delimiter,
        quotechar=dialect.quote,
        skipinitialspace=dialect.is_spaced,
        quoting=csv.QUOTE_MINIMAL if dialect.has_quotes else csv.QUOTE_NONE,
        strict=True,
    )


def records(lines: list[str], dialect: Dialect, first: int = 0) -> Iterator[Record]:
    """Parse records starting at line ``first``. After a quoting error, resume at the failed record's second line."""
    place = first

    def rest() -> Iterator[str]:
        nonlocal place
        while place < len(lines):
            place += 1
            yield lines[place - 1]

    while first < len(lines):
        try:
            for cells in reader(rest(), dialect):
                yield Record(first, place - first, cells)
                first = place
        except csv.Error as error:
            is_open = "end of data" in str(error)
            problem = (
                "a quote is not closed"
                if is_open
                else "its quotes are not in pairs around whole values"
            )
            yield Record(first, 1, [], problem, is_open, place - first - 1)
            first = place = first + 1


def filled(cells: list[str]) -> int:
    """Return the number of cells, excluding trailing empty ones."""
    count = len(cells)
    while count and not cells[count - 1].strip(" \t\0\x1a"):
        count -= 1
    return count


def layout_of(name: str, lines: list[str], parsing: Parsing) -> Layout | None:
    """Detect a file's layout from its first lines, or return None if they contain no table.

    Raises:
        InvalidDataset: the layout is ambiguous or contradicts ``parsing``.
    """
    declaration = _DECLARATION.fullmatch(lines[0]) if lines else None
    first = parsing.header_line - 1 if parsing.header_line else int(bool(declaration))
    dialect = _asked_for(parsing)
    if parsing.quote is None and any(map(_SINGLE_QUOTED.fullmatch, lines[first : first + 1])):
        dialect = dialect._replace(quote="'")
    delimiter = (
        parsing.delimiter
        or (declaration and declaration[1])
        or _delimiter(name, lines, first, dialect)
    )
    if delimiter in f"{dialect.quote}\r\n":
        raise InvalidDataset(
            f"{name}: {delimiter!r} cannot be a delimiter. Give another --delimiter."
        )
    dialect = dialect._replace(delimiter=delimiter)
    top = list(islice(records(lines, dialect, first), _PROBE_RECORDS))
    if parsing.header_line and not (top and filled(top[0].cells)):
        raise InvalidDataset(
            f"{name} has no header in line {parsing.header_line}. Give another --header-line."
        )
    if not any(filled(record.cells) or record.problem for record in top):
        return None
    head = top[0] if parsing.header_line else _below_titles(top)
    if head.problem:
        raise InvalidDataset(
            f"{name}, line {head.first + 1}: {head.problem}, and it is the table's first. Repair it, or give --quote or --escape."
        )
    if len(head.cells) > MAX_COLUMNS:
        raise InvalidDataset(
            f"{name} has more than {MAX_COLUMNS:,} columns. Store such rows as Parquet or Arrow."
        )
    titles = head.first if any(filled(record.cells) for record in top[: top.index(head)]) else 0
    if len(head.cells) > 1 and all(cell.startswith(" ") for cell in head.cells[1:]):
        dialect = dialect._replace(is_spaced=True)
        head = next(records(lines, dialect, head.first))
    if parsing.header_line == 0:
        return Layout(dialect, _names([""] * len(head.cells)), [], titles, head.first)
    if parsing.header_line is None and (number := _number_in(head.cells)):
        raise InvalidDataset(
            f"{name}, line {head.first + 1}: this would be the header, but it has the number {number[:40]}. If there is no "
            f"header, give --header-line 0; if this is it, --header-line {head.first + 1}; if values are not "
            f"separated by {delimiter!r}, --delimiter."
        )
    return Layout(dialect, _names(head.cells), head.cells, titles, head.first + head.lines)


def _asked_for(parsing: Parsing) -> Dialect:
    if parsing.quote == "none" and parsing.escape == "quoted":
        raise InvalidDataset(
            "--escape quoted has no effect with --quote none. Give --escape all, or leave one of them out.",
            field="parsing.escape",
        )
    quote = "'" if parsing.quote == "single" else '"'
    return Dialect(",", False, parsing.quote != "none", quote, parsing.escape or "none")


def _delimiter(name: str, lines: list[str], first: int, dialect: Dialect) -> str:
    """Detect the delimiter that splits the most records into the same number of cells, at least two."""

    def fit(delimiter: str) -> int:
        candidates = records(lines, dialect._replace(delimiter=delimiter, is_spaced=True), first)
        rows = [
            record.cells for record in islice(candidates, _PROBE_RECORDS) if filled(record.cells)
        ]
        if _only_ends_texts(rows):
            return 0
        top = [len(cells) for cells in rows]
        widths = Counter(top)
        count = max((count for width, count in widths.items() if width > 1), default=0)
        # A few lines without the delimiter are titles. Many suggest a table with a single column.
        is_table = widths[1] <= count or (count > 1 and 1 not in top[widths[1] :])
        return count if is_table else 0

    by_name = "\t" if re.search(r"\.(?:tsv|tab)(?:\.\w+)?$", name, re.IGNORECASE) else ","
    best = max(_DELIMITERS, key=fit)
    return best if fit(best) else by_name


def _only_ends_texts(rows: list[list[str]]) -> bool:
    """Return whether a candidate delimiter appears to be mere trailing punctuation.

    That is so if the first row does not contain it, and it only trails in most rows that do, including the first such
    row.
    """
    ended = [filled(cells) == 1 for cells in rows if len(cells) > 1]
    return bool(ended) and len(rows[0]) == 1 and ended[0] and 2 * sum(ended) > len(ended)


def _below_titles(top: list[Record]) -> Record:
    """Return the first record below any title lines.

    A title is much shorter than a row, is followed by an empty line, or starts with ``#``.
    """
    rows = [record for record in top if filled(record.cells) or record.problem]
    widths = Counter(len(record.cells) for record in rows)
    width = max(widths, key=lambda candidate: (widths[candidate], candidate))
    full = max(filled(record.cells) for record in rows if len(record.cells) == width)
    start = next(record for record in rows if filled(record.cells) == full)
    is_header = not _number_in(start.cells)
    gap = max(
        (record.first for record in top if record.first < start.first and not filled(record.cells)),
        default=-1,
    )
    for place, (record, following) in enumerate(pairwise(rows)):
        count = filled(record.cells)
        is_comment = bool(count) and record.cells[0].startswith("# ")
        is_title = (
            (is_comment and (count != full or not _number_in(following.cells)))
            or (2 * count <= full and not record.problem)
            or (record.first < gap and is_header)
            or _names_groups(record, following, rows[place + 2 : place + 3])
        )
        if not is_title:
            return record
    return rows[-1]


def _names_groups(record: Record, following: Record, third: list[Record]) -> bool:
    """Return whether a record is the upper row of a two-row header, whose cells span several columns."""
    return (
        "" in record.cells[1:]
        and len(record.cells) == len(following.cells)
        and MISSING.isdisjoint(following.cells)
        and not _number_in(following.cells)
        and any(_number_in(row.cells) for row in third)
    )


def _number_in(header: list[str]) -> str:
    """Return a numeric cell which suggests that the row is data and not a header, or an empty string.

    Sequences of years, and pandas' default names 0, 1, 2, 3, are accepted as column names.
    """
    numbers = [cell for cell in map(str.strip, header) if _NUMBER.fullmatch(cell)]
    is_counted = numbers == [str(place) for place in range(len(numbers))]
    if is_counted and (len(numbers) > 3 or (len(numbers) > 1 and not header[0])):
        return ""
    if all(map(_YEAR.fullmatch, numbers)):
        steps = {int(later) - int(year) for year, later in pairwise(numbers)}
        if steps in ({1}, {-1}) or (len(numbers) > 2 and min(steps) * max(steps) > 0):
            return ""
    return numbers[0] if numbers else ""


def unnamed(place: int) -> str:
    return f"column_{place + 1}"


def _names(header: list[str]) -> list[str]:
    names: dict[str, None] = {}
    for place, cell in enumerate(header):
        name = cell.strip().removeprefix("# " if place == 0 and cell.islower() else "") or unnamed(
            place
        )
        while name in names:
            name = f"{name}_{place + 1}"
        names[name] = None
    return list(names)
