"""Resolves dotted paths such as ``meta.lang`` in samples and in their types.

A dot selects a member of a struct, or of each struct in a list. Keys may contain dots themselves, like ``left.jpg`` in
a tar archive, so the longest matching key wins.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from functools import lru_cache
from typing import Any, Final

from msgspec.structs import replace

from distroml.runtime.datasets.schema.value_types import (
    ANY,
    ARRAY,
    LIST,
    MAP,
    MAX_SEEN_PARTS,
    STRUCT,
    ValueType,
    list_of,
)

_REMEMBERED_NAMES: Final = 4096
_MAY_HAVE_MEMBERS: Final = frozenset({ANY, "json", "msgpack", "arrays", "object"})


@lru_cache(_REMEMBERED_NAMES)
def splits(name: str) -> tuple[tuple[str, str], ...]:
    """Return every way to split a dotted path into a key and a remainder, longest key first."""
    dots = [at for at, letter in enumerate(name[:-1]) if letter == "."]
    return (name, ""), *((name[:at], name[at + 1 :]) for at in reversed(dots))


def split(name: str, keys: Container[str]) -> tuple[str, str] | None:
    return next((pair for pair in splits(name) if pair[0] in keys), None)


def value_at(value: Any, name: str) -> Any:
    """Return the value at the dotted path ``name``, or None if there is none."""
    if type(value) is dict:
        if name in value:
            return value[name]
        match = split(name, value)
        return value_at(value[match[0]], match[1]) if match else None
    return [value_at(item, name) for item in value] if type(value) is list else None


def change_at(value: Any, name: str, change: Callable[[Any], Any]) -> None:
    if type(value) is list:
        for item in value:
            change_at(item, name, change)
    elif type(value) is dict:
        if name in value:
            value[name] = change(value[name])
        elif match := split(name, value):
            change_at(value[match[0]], match[1], change)


def type_at(type: ValueType, name: str) -> ValueType | None:
    """Return the type at the dotted path ``name``, or None if that member certainly does not exist."""
    if type.name in (ARRAY, LIST) and type.parts:
        item = type.parts[0][1]
        # For JSON, the members of objects inside lists are not always inspected.
        inner = ValueType(ANY) if item == ValueType(STRUCT) else type_at(item, name)
        return inner and list_of(inner, LIST)
    if type.name == MAP:
        value = type.parts[-1][1]
        rest = name.partition(".")[2]
        return (type_at(value, rest) if rest else None) or value
    if type.name != STRUCT:
        return ValueType(ANY) if type.name in _MAY_HAVE_MEMBERS else None
    parts = dict(type.parts)
    if match := split(name, parts):
        return type_at(parts[match[0]], match[1]) if match[1] else parts[match[0]]
    return ValueType(ANY) if len(parts) >= MAX_SEEN_PARTS else None


def with_type_at(type: ValueType, name: str, change: Callable[[ValueType], ValueType]) -> ValueType:
    if type.name in (ARRAY, LIST) and type.parts:
        return replace(type, parts=(("", with_type_at(type.parts[0][1], name, change)),))
    parts = dict(type.parts)
    if type.name == STRUCT and (match := split(name, parts)):
        key, rest = match
        parts[key] = with_type_at(parts[key], rest, change) if rest else change(parts[key])
    return replace(type, parts=tuple(parts.items()))


def names_in(type: ValueType, above: str = "") -> Iterator[str]:
    for name, part in type.item.parts if type.item.name == STRUCT else ():
        yield f"{above}{name}"
        yield from names_in(part, f"{above}{name}.")
