"""How a table is laid out in its file: its delimiter, the titles above it and its header. Pure."""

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
"""A quote that is not closed within so many bytes never is."""
MAX_COLUMNS = 100_000

_DELIMITERS: Final = "\t;,|"
"""Of two that fit equally the first wins: values have commas more often than semicolons."""
_PROBE_RECORDS: Final = 200
_DECLARATION: Final = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_SINGLE_QUOTED: Final = re.compile(r"'[^']*'(?:[\t;,|] ?'[^']*')+\s*")
_NUMBER: Final = re.compile(r"[-+]?[0-9]+(?:[.,][0-9]+)*(?:[eE][-+]?[0-9]+)?")
_YEAR: Final = re.compile(r"(?:1[89]|2[01])[0-9]{2}")


class Dialect(NamedTuple):
    delimiter: str
    is_spaced: bool = False
    """A space follows each delimiter, and is no part of the value."""
    has_quotes: bool = True
    quote: str = '"'
    escape: str = "none"
    """As ``Parsing.escape``."""

    def noted(self) -> list[str | bool]:
        """For a file's note. The last two are left out where they are as usual, which keeps the digests of such files."""
        return list(self[:3] if self == Dialect(*self[:3]) else self)


class Record(NamedTuple):
    """A row, which quoted line ends spread over several lines."""

    first: int
    """The place of its first line among those that were given."""
    lines: int
    cells: list[str]
    problem: str = ""
    is_open: bool = False
    """The lines ended within its quotes."""
    swallowed: int = 0
    """Lines that were read as a part of it, until it turned out to be broken."""


class Layout(NamedTuple):
    dialect: Dialect
    columns: list[str]
    header: list[str]
    """As it is written; empty if there is none."""
    titles: int
    """How many lines are above the header."""
    top: int
    """How many lines are above the first row."""


def reader(lines: Iterable[str], dialect: Dialect) -> Iterator[list[str]]:
    # The limit is the whole process's, and 128 KiB are too few for a document in a cell.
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
    """The records from a line on. One whose quotes are wrong is its first line alone, and the next line begins another."""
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
    """How many cells there are, without the empty ones at the end."""
    count = len(cells)
    while count and not cells[count - 1].strip(" \t\0\x1a"):
        count -= 1
    return count


def layout_of(name: str, lines: list[str], parsing: Parsing) -> Layout | None:
    """The layout of a file that begins with these lines; None if they have no table.

    Raises:
        InvalidDataset: it is not clear, or not as ``parsing`` says.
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
    titles = head.first if any(filled(one.cells) for one in top[: top.index(head)]) else 0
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
    """The one that gives the most records one number of cells, above 1."""

    def fit(delimiter: str) -> int:
        found = records(lines, dialect._replace(delimiter=delimiter, is_spaced=True), first)
        rows = [one.cells for one in islice(found, _PROBE_RECORDS) if filled(one.cells)]
        if _only_ends_texts(rows):
            return 0
        top = [len(cells) for cells in rows]
        widths = Counter(top)
        count = max((count for width, count in widths.items() if width > 1), default=0)
        # Lines without any are titles if they are few, and otherwise the rows of a single column.
        is_table = widths[1] <= count or (count > 1 and 1 not in top[widths[1] :])
        return count if is_table else 0

    by_name = "\t" if re.search(r"\.(?:tsv|tab)(?:\.\w+)?$", name, re.IGNORECASE) else ","
    best = max(_DELIMITERS, key=fit)
    return best if fit(best) else by_name


def _only_ends_texts(rows: list[list[str]]) -> bool:
    """Whether the first row lacks a delimiter, and most of those that have it, their first too, merely end with it."""
    ended = [filled(cells) == 1 for cells in rows if len(cells) > 1]
    return bool(ended) and len(rows[0]) == 1 and ended[0] and 2 * sum(ended) > len(ended)


def _below_titles(top: list[Record]) -> Record:
    """The first record of the table itself. A title is much shorter than a row, or set off by an empty line or a ``#``."""
    rows = [record for record in top if filled(record.cells) or record.problem]
    widths = Counter(len(record.cells) for record in rows)
    width = max(widths, key=lambda one: (widths[one], one))
    full = max(filled(record.cells) for record in rows if len(record.cells) == width)
    start = next(record for record in rows if filled(record.cells) == full)
    is_header = not _number_in(start.cells)
    gap = max(
        (one.first for one in top if one.first < start.first and not filled(one.cells)), default=-1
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
    """Whether a record is the upper row of a header, in which one cell stands above several columns."""
    return (
        "" in record.cells[1:]
        and len(record.cells) == len(following.cells)
        and MISSING.isdisjoint(following.cells)
        and not _number_in(following.cells)
        and any(_number_in(one.cells) for one in third)
    )


def _number_in(header: list[str]) -> str:
    """A cell that makes this a row of values. Years name columns, and so do pandas' 0, 1, 2, 3."""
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
