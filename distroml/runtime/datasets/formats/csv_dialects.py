"""Detects unusual quoting and escaping in CSV files, and words the warnings about them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats.csv_layout import Dialect

_ESCAPE: Final = re.compile(rb"\\[\\\"'tnr,;|\t\n\r]")
_NEEDLESS_QUOTES: Final = re.compile(rb'(?<![^\t\r\n])"[^"\t\r\n]+"(?![^\t\r\n])')


@dataclass
class Signs:
    """Evidence about quoting and escaping, collected during one pass over a file."""

    escaped_quotes: bool = False
    escapes: bool = False
    other_backslashes: bool = False
    """Whether the file has backslashes that an escaping writer would not produce."""
    needless_quotes: bool = False
    """Whether a tab-separated value has unnecessary quotes, which may be part of its text."""
    joined_line: int = 0
    """The first line at which quotes join lines that could each be a row, or 0."""

    def see(self, data: bytes, dialect: Dialect) -> None:
        if b"\\" in data:
            rest, count = _ESCAPE.subn(b"", data)
            self.escapes |= count > 0
            self.other_backslashes |= b"\\" in rest.replace(b"\\N", b"")
            self.escaped_quotes |= f"\\{dialect.quote}".encode() in data
        if dialect.delimiter == "\t" and not self.needless_quotes and b'"' in data:
            self.needless_quotes = _NEEDLESS_QUOTES.search(data) is not None

    @property
    def only_escapes(self) -> bool:
        return self.escapes and not self.other_backslashes


def others(usual: Dialect, signs: Signs, parsing: Parsing) -> list[Dialect]:
    """Return the dialects to try, most likely first, when the default one yields invalid or joined rows."""
    candidates = []
    if parsing.escape is None and usual.has_quotes and signs.escaped_quotes:
        candidates.append(usual._replace(escape="quoted"))
    # In tab-separated files, some writers quote values, while others treat quotes as ordinary characters.
    if parsing.quote is None and usual.delimiter == "\t" and usual.escape != "quoted":
        usual = usual._replace(has_quotes=False)
        candidates.append(usual)
    # MySQL dumps escape all values. Do not guess this if invalid rows are expected, because a value that ends with a
    # backslash could then absorb one.
    is_dump = usual.delimiter == "\t" and parsing.on_error == "refuse" and signs.only_escapes
    if parsing.escape is None and is_dump:
        candidates.append(usual._replace(escape="all"))
    return candidates


def guesses(dialect: Dialect, signs: Signs, parsing: Parsing) -> list[str]:
    """Return warnings about quoting and escaping rules that were guessed instead of set by an option."""
    warnings = []
    if parsing.quote is None and (guess := _of_quotes(dialect, signs)):
        warnings.append(guess)
    if parsing.escape is None and dialect.escape != "none":
        where = "quoted values" if dialect.escape == "quoted" else "all values"
        warnings.append(
            f"a backslash is read as an escape in {where}. If it is an ordinary character, give --escape none."
        )
    elif parsing.escape is None and signs.only_escapes:
        warnings.append(
            "its backslashes look like escapes, and are kept. If they are, give --escape all (MySQL, PostgreSQL, "
            "Python) or --escape quoted (Spark)."
        )
    return warnings


def _of_quotes(dialect: Dialect, signs: Signs) -> str:
    if not dialect.has_quotes:
        return (
            "quotes are read as ordinary characters. If they enclose values, give --quote double."
        )
    if dialect.quote == "'":
        return "single quotes enclose values, as in the first line. If they are text, give --quote double."
    if signs.joined_line:
        return (
            f"quotes make one row of several lines, first in line {signs.joined_line}. If each line is a row, give "
            "--quote none."
        )
    if signs.needless_quotes:
        return "quotes around whole values are taken off. If they are a part of the text, give --quote none."
    return ""
