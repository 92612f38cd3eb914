"""Converts one value from a variable, a command line or unquoted YAML to its field's type."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from distroml.common.text.decoding import Unreadable

Types = Mapping[str, type]
"""Types of fields by dotted path."""

_SWITCHES = {
    **dict.fromkeys(("true", "yes", "on", "y"), True),
    **dict.fromkeys(("false", "no", "off", "n"), False),
}
_LEADING_ZERO = re.compile(r"([-+]?)0[0_]*([1-9][0-9_]*)\Z")
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)\})", re.ASCII)
_QUOTES = ("'", '"')


def read_as(text: str, kind: type) -> bool | int | float | str:
    """Parse ``text`` as ``kind``; return the text unchanged if it is not a value of that type.

    Raises:
        Unreadable: an integer has a leading zero, so it could be decimal or octal.
    """
    if kind is bool:
        return _SWITCHES.get(text.lower(), text)
    if kind not in (int, float):
        return text
    if kind is int and (match := _LEADING_ZERO.match(text)):
        sign, digits = match.groups()
        octal = "" if set(digits) & set("89") else f", or {sign}0o{digits} if it is octal"
        raise Unreadable(f"{text!r} begins with a zero; write {sign}{digits}{octal}")
    try:
        number = int(text, 0) if kind is int else float(text)
    except ValueError:
        return text
    return number if math.isfinite(number) else text


def make_whole(document: Any, types: Types) -> bool:
    """Convert values like 1e3 and 4.0 in integer fields to integers, in place.

    Returns whether any value changed. Such values are meant as integers, both by people and by programs that have only
    floats.
    """
    changed = False
    for path in (path for path, kind in types.items() if kind is int):
        *parents, name = path.split(".")
        place = document
        for parent in parents:
            place = place.get(parent) if isinstance(place, dict) else None
        value = place.get(name) if isinstance(place, dict) else None
        if isinstance(value, float) and value.is_integer():
            place[name], changed = int(value), True
    return changed


def unwrapped(text: str) -> str:
    """Strip the whitespace and the pair of quotes that env files leave around a value."""
    text = text.strip()
    if len(text) > 1 and text[0] == text[-1] and text[0] in _QUOTES:
        return text[1:-1].strip()
    return text


def expanded(path: str, environ: Mapping[str, str]) -> str:
    """Expand ``$NAME`` and ``${NAME}`` in a path, as a shell does.

    Raises:
        Unreadable: there is no such variable.
    """

    def value_of(found: re.Match[str]) -> str:
        name = found[1] or found[2]
        if not environ.get(name):
            raise Unreadable(f"the variable {found[0]} in {path!r} is not set")
        return environ[name]

    return _VARIABLE.sub(value_of, path)
