"""JSON that rejects duplicate fields; ordinary parsers silently keep the last value."""

from __future__ import annotations

import json
import re
from typing import Any

from distroml.common.text.decoding import Unreadable

MAX_SEARCHED = 64 * 1024
"""Longest text in which the line of a duplicate field is located; in longer ones the field is only
named."""
MAX_SHOWN = 200
"""The maximum length of a field's path in an error message."""
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|[{}\[\],:]', re.DOTALL)


def parse(text: str) -> Any:
    """Parse a JSON string, rejecting duplicate fields.

    Raises:
        Unreadable: a field is given twice.
        ValueError, RecursionError: it is not JSON.
    """
    try:
        return json.loads(text, object_pairs_hook=_unique, parse_constant=_refuse)
    except _RepeatedError as error:
        # The syntax is valid up to the duplicate, so a simple scan finds it.
        location = _first_repeated(text) if len(text) <= MAX_SEARCHED else (str(error), None)
        raise repeated(*location) from None


def repeated(field: str, line: int | None) -> Unreadable:
    """Return the error for a duplicate field, in any document format."""
    field = field[:MAX_SHOWN]
    return Unreadable(f"the field '{field}' is given twice; keep one", line=line, field=field)


class _RepeatedError(Exception):
    pass


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    document = dict(pairs)
    if len(document) < len(pairs):
        seen: set[str] = set()
        for name, _ in pairs:
            if name in seen:
                raise _RepeatedError(name)
            seen.add(name)
    return document


def _refuse(constant: str) -> Any:
    raise ValueError(f"{constant} is not a valid JSON number")


def _first_repeated(text: str) -> tuple[str, int]:
    """Return the dotted path and line number of the first duplicate field."""
    seen: list[set[str]] = []
    path: list[str] = []
    opened, is_name = "", False
    for match in _TOKEN.finditer(text):
        token = match[0]
        if token in "{[":
            seen.append(set())
            path.append("")
            opened += token
            is_name = token == "{"
        elif token in "}]":
            seen.pop()
            path.pop()
            opened, is_name = opened[:-1], False
        elif token == ",":
            is_name = opened.endswith("{")
        elif is_name and token != ":":
            name, is_name = str(json.loads(token)), False
            path[-1] = name
            if name in seen[-1]:
                return ".".join(filter(None, path)), text.count("\n", 0, match.start()) + 1
            seen[-1].add(name)
    raise AssertionError("the parser found a field twice, and there is none")
