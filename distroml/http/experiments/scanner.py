"""Reads a filter or an order piece by piece, and points at the place where it goes wrong."""

from __future__ import annotations

import re

from distroml.common.text.suggestions import meant
from distroml.errors import InvalidRequest
from distroml.http.experiments.fields import ATTRIBUTES, BARE_NAME, Field, Kind

MAX_COLUMNS = 64

_KINDS = {
    **{spelling: kind for kind in Kind for spelling in (kind.value, kind.removesuffix("s"))},
    "parameters": Kind.PARAM,
}


class Scanner:
    """A place in the text of the query parameter ``parameter``."""

    def __init__(self, text: str, parameter: str) -> None:
        self._text, self._parameter = text, parameter
        self._next = 0
        self._tried = 0
        """Where the piece begins that was last looked for."""

    @property
    def ended(self) -> bool:
        return not self._text[self._next :].strip()

    def take(self, pattern: str) -> str | None:
        """The next piece if it matches, in any case and after any spaces."""
        self._tried = len(self._text) - len(self._text[self._next :].lstrip())
        found = re.compile(pattern, re.IGNORECASE).match(self._text, self._tried)
        if found is None:
            return None
        self._next = found.end()
        return found[0]

    def expect(self, pattern: str, what: str) -> str:
        """The next piece. Raises InvalidRequest if it does not match."""
        found = self.take(pattern)
        if found is None:
            raise self.error(f"expected {what}")
        return found

    def quoted(self) -> str | None:
        """The next piece without its quotes, if it has any. A quote inside it is written twice, as in SQL."""
        found = self.take(r"""'(?:[^']|'')*'|"(?:[^"]|"")*"|`(?:[^`]|``)*`""")
        if found is None and self.take("['\"`]"):
            raise self.error("this quote is not closed")
        return found and found[1:-1].replace(2 * found[0], found[0])

    def field(self) -> Field:
        """The next piece as a field. Raises InvalidRequest if it is none."""
        kind = Kind.ATTRIBUTE
        if prefix := self.take(r"\w+\."):
            spelling = prefix[:-1].lower()
            if spelling not in _KINDS:
                raise self.error(f"expected metrics., params. or tags.{meant(spelling, _KINDS)}")
            kind = _KINDS[spelling]
        name = self.quoted() or self.expect(
            BARE_NAME, "a field such as metrics.loss, params.lr, tags.data or status"
        )
        if kind is Kind.ATTRIBUTE and name not in ATTRIBUTES:
            raise self.error(
                f"write metrics.{name}, params.{name} or tags.{name}, or one of: {', '.join(ATTRIBUTES)}"
            )
        return Field(kind, name)

    def error(self, what: str) -> InvalidRequest:
        """An error about the piece that was last looked for."""
        line = re.sub(r"\s", " ", self._text)
        return InvalidRequest(
            f"{self._parameter}, at character {self._tried + 1}: {what.rstrip('.')}.\n  {line}\n  {' ' * self._tried}^",
            field=self._parameter,
        )


def parse_columns(text: str) -> list[Field]:
    """The fields of a comma list. Raises InvalidRequest, which points at the place."""
    scanner = Scanner(text, "columns")
    fields = [] if scanner.ended else [scanner.field()]
    while not scanner.ended:
        scanner.expect(",", "a comma or the end")
        if len(fields) == MAX_COLUMNS:
            raise scanner.error(f"choose at most {MAX_COLUMNS} columns")
        fields.append(scanner.field())
    return fields
