"""The types of a table's columns, and its values in them. Pure.

A column has one type in the whole dataset: the narrowest that all its values fit. Numbers are read in both ways of
writing them, with a decimal point and with a decimal comma, and values rule out the wrong one. Where they leave both
(``1.234``), the file's other columns decide, then the other files, and otherwise a person has to.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from msgspec import Struct

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.queries.filters import Placeholder
from distroml.runtime.datasets.schema.value_types import NUMBERS

MISSING: Final = frozenset(
    {"", "NA", "N/A", "n/a", "NULL", "null", "None", "\\N", "-", "?"}
    | {"#N/A", "#DIV/0!", "#VALUE!", "#REF!", "#NUM!", "#NAME?", "#NULL!"}
)
"""In a column of numbers or of true and false, these are None. In one of text they are text."""

_TRUTHS: Final = {"true": True, "false": False}
_SPACES: Final = "\u00a0\u202f'’"
"""What sets off thousands in either way of writing. A plain space parts the numbers of a list as often."""
_OTHER: Final = {".": ",", ",": "."}
_PLAIN_INTEGER: Final = re.compile(r"-?(?:0|[1-9][0-9]{0,17})")
_LEADING_ZERO: Final = re.compile(r"[-+0][0-9]+|[0-9]{19,}")
_MOSTLY: Final = 0.75


def _patterns(decimal: str) -> tuple[re.Pattern[str], re.Pattern[str]]:
    # Leading zeros, a telephone number's plus and an IP address make a name of digits, not a number.
    digits = rf"(?:0|[1-9][0-9]*|[1-9][0-9]{{0,2}}(?:[{_OTHER[decimal]}{_SPACES}][0-9]{{3}})+)"
    sign = r"(?!\+[0-9]{7,}$|[0-9]{1,3}(?:\.[12][0-9]{2}){3}$)[-+−]?"
    exponent = r"[eE][-+]?[0-9]{1,3}"
    fraction = rf"{digits}[{decimal}][0-9]*|[{decimal}][0-9]+"
    real = rf"{sign}(?:(?:{fraction})(?:{exponent})?|{digits}{exponent}|(?i:nan|inf|infinity))"
    return re.compile(sign + digits), re.compile(real)


_PATTERNS: Final = {decimal: _patterns(decimal) for decimal in _OTHER}
_TO_PYTHON: Final = {
    decimal: str.maketrans({**dict.fromkeys(other + _SPACES), decimal: ".", "−": "-"})
    for decimal, other in _OTHER.items()
}


def _type_of(value: str, decimal: str) -> str:
    integer, real = _PATTERNS[decimal]
    if integer.fullmatch(value):
        fits = len(value) < 30 and -(2**63) <= int(value.translate(_TO_PYTHON[decimal])) < 2**63
        return "int64" if fits else "string"
    if real.fullmatch(value):
        return "float64"
    return "bool" if value.lower() in _TRUTHS else "string"


def _widest(*types: str) -> str:
    found = set(types) - {"null"}
    if len(found) < 2:
        return found.pop() if found else "null"
    return "float64" if found == {"int64", "float64"} else "string"


class _Evidence(Struct, frozen=True, array_like=True):
    """What one file shows about a column. It travels as the ``type`` of the file's field."""

    types: dict[str, str]
    """For each decimal sign that is not ruled out."""
    delimiter: str = ""
    """Of the file, if the column has points or commas. Files with different ones are no evidence for each other."""
    doubt: str = ""
    """Line and value that the two read differently."""


@dataclass
class Column:
    """What the values of a column in one file have shown so far."""

    name: str
    types: dict[str, str]
    """With each decimal sign that may be the file's."""
    is_cast: bool = False
    """To a number, so what is none makes a broken sample, and not text of the column."""
    example: str = ""
    """Line and value of the first number with a point or a comma."""
    has_values: bool = False
    warnings: list[str] = field(default_factory=list)

    def see(self, values: Sequence[str], lines: Sequence[int]) -> None:
        self.has_values = self.has_values or any(map(str.strip, values))
        if set(self.types.values()) == {"string"}:
            return
        if self.is_cast:
            values = [value if self._is_number(value.strip()) else "" for value in values]
        different = set(map(str.strip, values)) - MISSING
        others = [value for value in different if not _PLAIN_INTEGER.fullmatch(value)]
        known = "int64" if len(others) < len(different) else "null"
        was_number = bool({"int64", "float64"} & set(self.types.values()))
        for decimal, type in self.types.items():
            self.types[decimal] = _widened(_widest(type, known), others, decimal)
        if set(self.types.values()) == {"string"}:
            self._note_why_text(values, lines, was_number)
        elif not self.example:
            marked = (
                pair for pair in zip(lines, values, strict=True) if "." in pair[1] or "," in pair[1]
            )
            self.example = next((f"line {line}: {value.strip()}" for line, value in marked), "")

    def _is_number(self, value: str) -> bool:
        return any(_type_of(value, decimal) in ("int64", "float64") for decimal in self.types)

    def _note_why_text(self, values: Sequence[str], lines: Sequence[int], was_number: bool) -> None:
        """One stray value makes text of a column of numbers, which nobody would notice until training fails."""
        given = [(line, value.strip()) for line, value in zip(lines, values, strict=True)]
        given = [(line, value) for line, value in given if value not in MISSING]
        strays = min(
            (
                [one for one in given if _type_of(one[1], decimal) not in ("int64", "float64")]
                for decimal in self.types
            ),
            key=len,
        )
        is_odd = was_number or len(strays) <= (1 - _MOSTLY) * len(given)
        if strays and is_odd and not _LEADING_ZERO.fullmatch(strays[0][1]):
            line, value = strays[0]
            self.warnings.append(
                f"line {line}: the column {self.name!r} is text, since {value[:40]!r} is no number."
            )

    @property
    def decimal(self) -> str:
        """The sign that its values prove; empty if they do not."""
        possible = [decimal for decimal, type in self.types.items() if type != "string"]
        return possible[0] if len(possible) == 1 and self.example else ""


def _widened(type: str, values: list[str], decimal: str) -> str:
    for value in values:
        if type == "string":
            break
        if (own := _type_of(value, decimal)) != type:
            type = _widest(type, own)
    return type


def columns_named(names: list[str], parsing: Parsing) -> list[Column]:
    def column(name: str, cast: str | None) -> Column:
        types = dict.fromkeys(parsing.decimal or _OTHER, "string" if cast == "string" else "null")
        return Column(name, types, is_cast=cast in NUMBERS)

    return [column(name, (parsing.casts or {}).get(name)) for name in names]


def type_alone(field: Field, file: str) -> str:
    """The type of a column by one file's values. Raises ``InvalidDataset`` where they leave a number ambiguous."""
    evidence = msgspec.json.decode(field.type, type=_Evidence)
    is_null = set(evidence.types.values()) == {"null"}
    return "null" if is_null else _field(field.name, [(file, evidence)], "").type


def concluded(columns: list[Column], delimiter: str, parsing: Parsing) -> tuple[list[Field], str]:
    """The fields of a file, and the decimal sign of each: ``?`` where other files have to decide."""
    if delimiter == "," and not parsing.decimal:
        for column in columns:
            _between_commas(column)
    proven = {column.decimal for column in columns} - {""}
    of_file = proven.pop() if len(proven) == 1 else ""
    fields, decimals = [], ""
    for column in columns:
        decimal = column.decimal or (of_file if column.example else "")
        if not column.example or set(column.types.values()) == {"string"}:
            evidence = _Evidence({"": next(iter(column.types.values()))})
        elif decimal:
            evidence = _Evidence({decimal: column.types[decimal]}, delimiter)
        else:
            evidence = _Evidence(column.types, delimiter, column.example)
        fields.append(Field(column.name, msgspec.json.encode(evidence).decode()))
        decimals += "?" if evidence.doubt else decimal or "."
    return fields, decimals


def _between_commas(column: Column) -> None:
    """Where commas part the values, a point is the decimal one, and ``"1,2"`` is as often a list as a number."""
    if column.decimal == ",":
        column.warnings.append(
            f"{column.example} is kept as text, with all of the column {column.name!r}. If these are numbers, give --decimal ,"
        )
    if column.decimal == "," or "." in column.example:
        column.types[","] = "string"


def settled(files: dict[tuple[Field, ...], str]) -> tuple[tuple[Field, ...], str]:
    """The fields of a dataset from those of its files, and the decimal sign of the files that left theirs open.

    Raises:
        InvalidDataset: files have different columns, or a number stays ambiguous.
    """
    columns: dict[str, list[tuple[str, _Evidence]]] = {}
    check_columns(files)
    for fields, file in files.items():
        for one in fields:
            try:
                evidence = msgspec.json.decode(one.type, type=_Evidence)
            except ValueError:
                raise InvalidDataset(
                    f"{file} was not scanned as CSV. Register the files again."
                ) from None
            columns.setdefault(one.name, []).append((file, evidence))
    marked = [evidence for some in columns.values() for _, evidence in some if evidence.delimiter]
    proven = {decimal for evidence in marked if not evidence.doubt for decimal in evidence.types}
    are_alike = len({evidence.delimiter for evidence in marked}) == 1
    decimal = proven.pop() if len(proven) == 1 and are_alike else ""
    return tuple(_field(name, some, decimal) for name, some in columns.items()), decimal or "."


def check_columns(files: dict[tuple[Field, ...], str]) -> None:
    """Raise ``InvalidDataset`` unless all files have the columns of the first."""
    named = [([one.name for one in fields], file) for fields, file in files.items()]
    for other in named[1:]:
        _check_same(*named[0], *other)


def _check_same(names: list[str], file: str, others: list[str], other: str) -> None:
    if names and set(names) != set(others):
        lacking, more = sorted(set(names) - set(others)), sorted(set(others) - set(names))
        differences = [
            f"{what} {', '.join(repr(name[:40]) for name in some[:5])}"
            for what, some in (("lacks", lacking), ("has also", more))
            if some
        ]
        raise InvalidDataset(
            f"{other} has other columns than {file}: it {' and '.join(differences)}. Give them the same header, or leave one "
            "of them out with --exclude."
        )


def _field(name: str, files: list[tuple[str, _Evidence]], decimal: str) -> Field:
    type = _widest(
        *(evidence.types.get(decimal) or _widest(*evidence.types.values()) for _, evidence in files)
    )
    doubts = [f"{file}, {evidence.doubt}" for file, evidence in files if evidence.doubt]
    if doubts and not decimal and type != "string":
        raise InvalidDataset(
            f"{doubts[0]} in the column {name!r} may have a decimal sign or one that sets off thousands, and no other "
            "value tells. Give --decimal . or --decimal ,"
        )
    return Field(name, "string" if type == "null" else type)


def judged_converter(type: str, decimal: str) -> Callable[[str], Any]:
    """The same for a filter, with ``type_alone``. An empty cell is null there, whatever the type."""
    convert = Placeholder if type == "null" else converter(type, decimal)
    return lambda cell: convert(cell) if cell else None


def cast_converter(decimal: str) -> Callable[[str], Any]:
    """For a column that is cast to a number: each cell in Python's spelling, so that no digit is lost before the cast."""
    table = _TO_PYTHON[decimal]

    def convert(cell: str) -> Any:
        if (cell := cell.strip()) in MISSING:
            return None
        if (type := _type_of(cell, decimal)) == "bool":
            return _TRUTHS[cell.lower()]
        if type != "string":
            return cell.translate(table)
        # With a decimal comma, 1.5 is no number, although the cast would take it for one.
        return cell if decimal == "." or "." not in cell else f"{cell} (with a decimal comma)"

    return convert


def converter(type: str, decimal: str) -> Callable[[str], Any]:
    """What makes a value of a cell that is known to fit the type."""
    if type == "string":
        return str
    if type == "bool":
        return lambda cell: _TRUTHS.get(cell.strip().lower())
    number, table = int if type == "int64" else float, _TO_PYTHON[decimal]

    def written_by_people(cell: str) -> Any:
        cell = cell.strip()
        return None if cell in MISSING else number(cell.translate(table))

    def plain(cell: str) -> Any:
        try:
            return number(cell)
        except ValueError:
            return written_by_people(cell)

    return plain if decimal == "." else written_by_people
