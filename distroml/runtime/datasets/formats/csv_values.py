"""Infers the types of CSV columns and converts their cells.

A column has one type across the dataset: the narrowest that fits all its values. Numbers are parsed with both a decimal
point and a decimal comma until a value rules one out. If both remain possible (``1.234``), the file's other columns
decide, then the other files, and finally the user.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.queries.filters import Placeholder
from distroml.runtime.datasets.schema.value_types import NUMBERS

MISSING: Final = frozenset(
    {"", "NA", "N/A", "n/a", "NULL", "null", "None", "\\N", "-", "?"}
    | {"#N/A", "#DIV/0!", "#VALUE!", "#REF!", "#NUM!", "#NAME?", "#NULL!"}
)
"""The cells that are read as None in numeric and boolean columns. String columns keep them unchanged."""

_TRUTHS: Final = {"true": True, "false": False}
_SPACES: Final = "\u00a0\u202f'’"
"""Thousands separators valid with either decimal separator. A plain space is excluded, as it also separates lists."""
_OTHER: Final = {".": ",", ",": "."}
_PLAIN_INTEGER: Final = re.compile(r"-?(?:0|[1-9][0-9]{0,17})")
_LEADING_ZERO: Final = re.compile(r"[-+0][0-9]+|[0-9]{19,}")
_MOSTLY: Final = 0.75


def _patterns(decimal: str) -> tuple[re.Pattern[str], re.Pattern[str]]:
    # Digits with leading zeros, phone numbers with a plus, and IP addresses are identifiers, not numbers.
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
    distinct = set(types) - {"null"}
    if len(distinct) < 2:
        return distinct.pop() if distinct else "null"
    return "float64" if distinct == {"int64", "float64"} else "string"


class _Evidence(Struct, frozen=True, array_like=True):
    """One file's evidence about a column's type, stored as JSON in the ``type`` of the file's field."""

    types: dict[str, str]
    """The column's type under each decimal separator that is still possible."""
    delimiter: str = ""
    """The file's delimiter, if the column has points or commas. Only files with the same delimiter share evidence."""
    doubt: str = ""
    """The line number and value of a cell whose meaning depends on the decimal separator."""


@dataclass
class Column:
    """The running state of type inference for one column of one file."""

    name: str
    types: dict[str, str]
    """The inferred type under each candidate decimal separator."""
    is_cast: bool = False
    """Whether the column is cast to a number. A non-numeric cell then invalidates its sample and not the column's type.
    """
    example: str = ""
    """The line number and value of the first number that contains a point or a comma."""
    has_values: bool = False
    warnings: list[str] = field(default_factory=list)

    def see(self, values: Sequence[str], lines: Sequence[int]) -> None:
        """Update the inferred types with more cells, whose line numbers are ``lines``."""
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
        """Warn if stray values turn a numeric column into strings, which would otherwise surface only in training."""
        cells = [(line, value.strip()) for line, value in zip(lines, values, strict=True)]
        cells = [(line, value) for line, value in cells if value not in MISSING]
        strays = min(
            (
                [cell for cell in cells if _type_of(cell[1], decimal) not in ("int64", "float64")]
                for decimal in self.types
            ),
            key=len,
        )
        is_odd = was_number or len(strays) <= (1 - _MOSTLY) * len(cells)
        if strays and is_odd and not _LEADING_ZERO.fullmatch(strays[0][1]):
            line, value = strays[0]
            self.warnings.append(
                f"line {line}: the column {self.name!r} is text, since {value[:40]!r} is no number."
            )

    @property
    def decimal(self) -> str:
        """The decimal separator that the column's values prove, or an empty string if they prove none."""
        possible = [decimal for decimal, type in self.types.items() if type != "string"]
        return possible[0] if len(possible) == 1 and self.example else ""


def _widened(type: str, values: list[str], decimal: str) -> str:
    for value in values:
        if type == "string":
            break
        if (value_type := _type_of(value, decimal)) != type:
            type = _widest(type, value_type)
    return type


def columns_named(names: list[str], parsing: Parsing) -> list[Column]:
    def column(name: str, cast: str | None) -> Column:
        types = dict.fromkeys(parsing.decimal or _OTHER, "string" if cast == "string" else "null")
        return Column(name, types, is_cast=cast in NUMBERS)

    return [column(name, (parsing.casts or {}).get(name)) for name in names]


def type_alone(field: Field, file: str) -> str:
    """Return a column's type based on one file only. Raise ``InvalidDataset`` if a number is ambiguous."""
    evidence = decode_json(field.type, type=_Evidence)
    is_null = set(evidence.types.values()) == {"null"}
    return "null" if is_null else _field(field.name, [(file, evidence)], "").type


def concluded(columns: list[Column], delimiter: str, parsing: Parsing) -> tuple[list[Field], str]:
    """Return a file's fields and each column's decimal separator, with ``?`` where other files must decide."""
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
    """Prefer the decimal point in a comma-delimited file, where ``"1,2"`` is as likely a list as a number."""
    if column.decimal == ",":
        column.warnings.append(
            f"{column.example} is kept as text, with all of the column {column.name!r}. If these are numbers, give --decimal ,"
        )
    if column.decimal == "," or "." in column.example:
        column.types[","] = "string"


def settled(files: dict[tuple[Field, ...], str]) -> tuple[tuple[Field, ...], str]:
    """Merge the files' fields into the dataset's, and choose the decimal separator for files where it is ambiguous.

    Args:
        files: maps each distinct schema to the first file that has it.

    Raises:
        InvalidDataset: files have different columns, or a number stays ambiguous.
    """
    columns: dict[str, list[tuple[str, _Evidence]]] = {}
    check_columns(files)
    for fields, file in files.items():
        for column in fields:
            try:
                evidence = decode_json(column.type, type=_Evidence)
            except ValueError:
                raise InvalidDataset(
                    f"{file} was not scanned as CSV. Register the files again."
                ) from None
            columns.setdefault(column.name, []).append((file, evidence))
    marked = [
        evidence for per_file in columns.values() for _, evidence in per_file if evidence.delimiter
    ]
    proven = {decimal for evidence in marked if not evidence.doubt for decimal in evidence.types}
    same_delimiter = len({evidence.delimiter for evidence in marked}) == 1
    decimal = proven.pop() if len(proven) == 1 and same_delimiter else ""
    return tuple(
        _field(name, per_file, decimal) for name, per_file in columns.items()
    ), decimal or "."


def check_columns(files: dict[tuple[Field, ...], str]) -> None:
    """Raise ``InvalidDataset`` unless all files have the columns of the first."""
    named = [([column.name for column in fields], file) for fields, file in files.items()]
    for other in named[1:]:
        _check_same(*named[0], *other)


def _check_same(names: list[str], file: str, others: list[str], other: str) -> None:
    if names and set(names) != set(others):
        missing, extra = sorted(set(names) - set(others)), sorted(set(others) - set(names))
        differences = [
            f"{what} {', '.join(repr(name[:40]) for name in some[:5])}"
            for what, some in (("lacks", missing), ("has also", extra))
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
    """Create a cell converter for filters, given a type from ``type_alone``. An empty cell is always null."""
    convert = Placeholder if type == "null" else converter(type, decimal)
    return lambda cell: convert(cell) if cell else None


def cast_converter(decimal: str) -> Callable[[str], Any]:
    """Create a converter that rewrites cells in Python's number syntax, so that no digits are lost before a cast."""
    table = _TO_PYTHON[decimal]

    def convert(cell: str) -> Any:
        if (cell := cell.strip()) in MISSING:
            return None
        if (type := _type_of(cell, decimal)) == "bool":
            return _TRUTHS[cell.lower()]
        if type != "string":
            return cell.translate(table)
        # With a decimal comma, 1.5 is not a number, but the cast would accept it.
        return cell if decimal == "." or "." not in cell else f"{cell} (with a decimal comma)"

    return convert


def converter(type: str, decimal: str) -> Callable[[str], Any]:
    """Return a function that parses cells which are known to fit ``type``."""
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
