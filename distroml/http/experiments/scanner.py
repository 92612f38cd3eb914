"""A tokenizer for filters, sort orders and column lists, whose errors show the offending position."""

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
    """A tokenizer over the value of a query parameter. ``parameter`` is its name in error messages."""

    def __init__(self, text: str, parameter: str) -> None:
        self._text, self._parameter = text, parameter
        self._next = 0
        self._tried = 0
        """The offset of the last attempted match, which errors point at."""

    @property
    def ended(self) -> bool:
        return not self._text[self._next :].strip()

    def take(self, pattern: str) -> str | None:
        """Consume and return the next token if it matches, ignoring case and leading whitespace."""
        self._tried = len(self._text) - len(self._text[self._next :].lstrip())
        match = re.compile(pattern, re.IGNORECASE).match(self._text, self._tried)
        if match is None:
            return None
        self._next = match.end()
        return match[0]

    def expect(self, pattern: str, what: str) -> str:
        """Consume and return the next token, or raise InvalidRequest saying that ``what`` was expected."""
        token = self.take(pattern)
        if token is None:
            raise self.error(f"expected {what}")
        return token

    def quoted(self) -> str | None:
        """Consume a quoted string, if one is next, and return its contents. Quotes are escaped by doubling."""
        token = self.take(r"""'(?:[^']|'')*'|"(?:[^"]|"")*"|`(?:[^`]|``)*`""")
        if token is None and self.take("['\"`]"):
            raise self.error("this quote is not closed")
        return token and token[1:-1].replace(2 * token[0], token[0])

    def field(self) -> Field:
        """Consume and return a field such as ``metrics.loss``, or raise InvalidRequest."""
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
        """Return an InvalidRequest whose message points at the position of the last attempted match."""
        line = re.sub(r"\s", " ", self._text)
        return InvalidRequest(
            f"{self._parameter}, at character {self._tried + 1}: {what.rstrip('.')}.\n  {line}\n  {' ' * self._tried}^",
            field=self._parameter,
        )


def parse_columns(text: str) -> list[Field]:
    """Parse a comma-separated list of fields. Raises InvalidRequest with the position of a syntax error."""
    scanner = Scanner(text, "columns")
    fields = [] if scanner.ended else [scanner.field()]
    while not scanner.ended:
        scanner.expect(",", "a comma or the end")
        if len(fields) == MAX_COLUMNS:
            raise scanner.error(f"choose at most {MAX_COLUMNS} columns")
        fields.append(scanner.field())
    return fields
