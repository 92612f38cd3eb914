"""Parsing of run filters such as ``metrics.loss < 0.5 and params.optimizer in ('adam', 'sgd')``.

As in SQL, a missing field satisfies no condition except ``is null``.
"""

from __future__ import annotations

import fnmatch
import math
import operator
import re
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any

from msgspec import Struct

from distroml.http.experiments.fields import NUMBERS, TIMES, Field, Kind, Run, in_quotes
from distroml.http.experiments.params import Value, typed
from distroml.http.experiments.scanner import Scanner
from distroml.http.handling.job_pages import STATUSES
from distroml.model import Job

_ORDERS: dict[str, Callable[[Any, Any], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_AS_GLOB = str.maketrans({"%": "*", "_": "?", "*": "[*]", "?": "[?]", "[": "[[]"})
_WORD = r"""[^\s,()'"`<>=!]+"""

_Test = Callable[[Value], bool]


class Condition(Struct, frozen=True):
    """One condition of a filter: a test on a field of a run."""

    field: Field
    test: _Test
    if_missing: bool = False

    def holds(self, run: Run) -> bool:
        value = run.get(self.field)
        return self.if_missing if value is None else self.test(value)


class _Literal(Struct, frozen=True):
    """A constant that a field is compared with.

    A quoted literal is compared as a string, unless the field holds a number, as in ``params.lr = '0.1'``.
    """

    text: str
    value: Value
    quoted: bool = False

    def equals(self, actual: Value) -> bool:
        left, right = self._operands(actual)
        return left == right or (_is_nan(left) and _is_nan(right))

    def orders(self, actual: Value, compare: Callable[[Any, Any], bool]) -> bool:
        left, right = self._operands(actual)
        return isinstance(left, str) == isinstance(right, str) and compare(left, right)

    def _operands(self, actual: Value) -> tuple[Value, Value]:
        if not isinstance(actual, str):
            return actual, self.value
        return (actual, self.text) if self.quoted else (typed(actual), self.value)


def parse_filter(text: str) -> list[Condition]:
    """Parse a filter into conditions that must all hold. Raises InvalidRequest with the error's position."""
    scanner = Scanner(text, "filter")
    conditions = [] if scanner.ended else [_condition(scanner)]
    while not scanner.ended:
        if scanner.take(r"or\b"):
            raise scanner.error(
                "there is no 'or'; for several values write: params.lr in (0.1, 0.01)"
            )
        scanner.expect(r"and\b", "'and' or the end; text with spaces goes in quotes")
        conditions.append(_condition(scanner))
    return conditions


def format_literal(value: Value) -> str:
    """Format a value as a literal in filter syntax."""
    return in_quotes(value, "'") if isinstance(value, str) else str(value).lower()


def has_words(job: Job, words: Sequence[str]) -> bool:
    """Return whether every casefolded word occurs in the job's name, ids, submitter, group, notes or tags."""
    labels = job.labels
    tags = map("=".join, labels.tags.items())
    parts = (job.name, job.job_id, job.run_id, job.submitted_by, labels.group, labels.notes, *tags)
    text = " ".join(parts).casefold()
    return all(word in text for word in words)


def _condition(scanner: Scanner) -> Condition:
    field = scanner.field()
    if scanner.take(r"is\b"):
        present = bool(scanner.take(r"not\b"))
        scanner.expect(r"null\b", "'null' or 'not null'")
        return Condition(field, lambda _: present, if_missing=not present)
    negated = bool(scanner.take(r"not\b|!(?==)"))
    test = _test(scanner, field)
    return Condition(field, lambda actual: test(actual) != negated)


def _test(scanner: Scanner, field: Field) -> _Test:
    if scanner.take(r"in\b"):
        choices = _literals(scanner, field)
        return lambda actual: any(choice.equals(actual) for choice in choices)
    if like := scanner.take(r"i?like\b"):
        glob = _text(scanner)[0].translate(_AS_GLOB)
        # Patterns from fnmatch never backtrack, however many wildcards there are.
        pattern = re.compile(
            fnmatch.translate(glob), 0 if len(like) == len("like") else re.IGNORECASE
        )
        return lambda actual: bool(pattern.match(str(actual)))
    sign = scanner.expect(r"[<>=]=?", "one of =, !=, <, <=, >, >=, like, ilike, in, is null")
    literal = _literal(scanner, field)
    if sign in _ORDERS:
        return lambda actual: literal.orders(actual, _ORDERS[sign])
    return literal.equals


def _literals(scanner: Scanner, field: Field) -> list[_Literal]:
    scanner.expect(r"\(", "a list such as (0.1, 0.01)")
    literals = [_literal(scanner, field)]
    while scanner.expect("[,)]", "',' or ')'") == ",":
        literals.append(_literal(scanner, field))
    return literals


def _text(scanner: Scanner) -> tuple[str, bool]:
    """Consume the next value, and return its text and whether it was quoted."""
    if (text := scanner.quoted()) is not None:
        return text, True
    if scanner.take(r"null(?!\S)"):
        raise scanner.error("write 'is null' or 'is not null'")
    return scanner.expect(_WORD, "a value"), False


def _literal(scanner: Scanner, field: Field) -> _Literal:
    text, quoted = _text(scanner)
    attribute = field.name if field.kind is Kind.ATTRIBUTE else None
    try:
        if attribute in TIMES:
            at = datetime.fromisoformat(text)
            return _Literal(text, at.replace(tzinfo=at.tzinfo or UTC).timestamp())
        if field.kind is Kind.METRIC or attribute in NUMBERS:
            return _Literal(text, float(text))
    except ValueError:
        wanted = (
            "a time such as 2026-01-31 or 2026-01-31T12:00Z" if attribute in TIMES else "a number"
        )
        raise scanner.error(f"expected {wanted}") from None
    if attribute in ("status", "outcome"):
        text = text.upper()
        if text not in STATUSES:
            raise scanner.error(f"expected one of {', '.join(STATUSES)}")
    return _Literal(text, typed(text), quoted)


def _is_nan(value: Value) -> bool:
    return isinstance(value, float) and math.isnan(value)
