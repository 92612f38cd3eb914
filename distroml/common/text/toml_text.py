"""TOML parsing that reports duplicate fields by name, as for JSON and YAML."""

from __future__ import annotations

import re
import tomllib
from typing import Any

from distroml.common.text.json_text import repeated

_LINE = re.compile(r"line (\d+)")
_TWICE = re.compile(
    r"Cannot overwrite a value|Cannot declare .* twice|Duplicate inline table key|Cannot mutate immutable"
)

_INNER = re.compile(r"inline table key '(.*)'")


def parse(text: str) -> dict[str, Any]:
    """Parse a TOML string into a dictionary of fields.

    Raises:
        Unreadable: a field is given twice.
        ValueError, RecursionError: it is not TOML.
    """
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        if not _TWICE.match(str(error)):
            raise
        match, inner = _LINE.search(str(error)), _INNER.search(str(error))
        lines = text.rstrip().split("\n")
        field, line = _last_field(lines[: int(match[1]) if match else None])
        raise repeated(f"{field}.{inner[1]}" if inner else field, line) from None


def _last_field(lines: list[str]) -> tuple[str, int]:
    """Return the dotted path and line number of the last field or table in ``lines``."""
    table, name, at = "", "", len(lines)
    for number, line in enumerate(lines, 1):
        # A line of a multi-line string may look like a field; then the error names that one.
        key = _path_of(line.partition("=")[0] + "=0") if "=" in line else ""
        if key:
            name, at = f"{table}.{key}".strip("."), number
        elif line.lstrip().startswith("[") and (header := _path_of(line)):
            table = name = header
            at = number
    return name, at


def _path_of(statement: str) -> str:
    """Return the dotted path of the field or table that a statement defines, or "" if it defines neither."""
    try:
        part = tomllib.loads(statement)
    except tomllib.TOMLDecodeError:
        return ""
    names: list[str] = []
    while part:
        ((name, inside),) = part.items()
        names.append(name)
        if isinstance(inside, list):  # an array of tables, [[name]]
            inside = inside[0]
        part = inside if isinstance(inside, dict) else {}
    return ".".join(names)
