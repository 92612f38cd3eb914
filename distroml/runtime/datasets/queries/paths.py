"""Names such as ``meta.lang``, in samples and in their types.

A dot leads into a struct, or into each struct of a list. A name may have dots of its own, as ``left.jpg`` has in a tar: the longest wins.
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
    """Each way to read it as a key and what follows, the longest key first."""
    dots = [at for at, letter in enumerate(name[:-1]) if letter == "."]
    return (name, ""), *((name[:at], name[at + 1 :]) for at in reversed(dots))


def split(name: str, keys: Container[str]) -> tuple[str, str] | None:
    return next((one for one in splits(name) if one[0] in keys), None)


def value_at(value: Any, name: str) -> Any:
    """None where there is none."""
    if type(value) is dict:
        if name in value:
            return value[name]
        found = split(name, value)
        return value_at(value[found[0]], found[1]) if found else None
    return [value_at(one, name) for one in value] if type(value) is list else None


def change_at(value: Any, name: str, change: Callable[[Any], Any]) -> None:
    if type(value) is list:
        for one in value:
            change_at(one, name, change)
    elif type(value) is dict:
        if name in value:
            value[name] = change(value[name])
        elif found := split(name, value):
            change_at(value[found[0]], found[1], change)


def type_at(type: ValueType, name: str) -> ValueType | None:
    """None where it is certain that there is no such member."""
    if type.name in (ARRAY, LIST) and type.parts:
        item = type.parts[0][1]
        # Of JSON, the members of objects in lists are not always inspected.
        inner = ValueType(ANY) if item == ValueType(STRUCT) else type_at(item, name)
        return inner and list_of(inner, LIST)
    if type.name == MAP:
        value = type.parts[-1][1]
        rest = name.partition(".")[2]
        return (type_at(value, rest) if rest else None) or value
    if type.name != STRUCT:
        return ValueType(ANY) if type.name in _MAY_HAVE_MEMBERS else None
    parts = dict(type.parts)
    if found := split(name, parts):
        return type_at(parts[found[0]], found[1]) if found[1] else parts[found[0]]
    return ValueType(ANY) if len(parts) >= MAX_SEEN_PARTS else None


def with_type_at(type: ValueType, name: str, change: Callable[[ValueType], ValueType]) -> ValueType:
    if type.name in (ARRAY, LIST) and type.parts:
        return replace(type, parts=(("", with_type_at(type.parts[0][1], name, change)),))
    parts = dict(type.parts)
    if type.name == STRUCT and (found := split(name, parts)):
        key, rest = found
        parts[key] = with_type_at(parts[key], rest, change) if rest else change(parts[key])
    return replace(type, parts=tuple(parts.items()))


def names_in(type: ValueType, above: str = "") -> Iterator[str]:
    for name, part in type.item.parts if type.item.name == STRUCT else ():
        yield f"{above}{name}"
        yield from names_in(part, f"{above}{name}.")
