"""The type of a field's values with all its parts, and the one type that fits the values of several files. Pure."""

from __future__ import annotations

import re
from functools import reduce
from typing import Any, Final

import numpy as np
from msgspec import Struct

STRUCT, MAP, ARRAY, LIST, ANY = "{}", "map<>", "[]", "list[]", "any"
"""Numbers in an ``ARRAY`` are numpy's, and in a ``LIST`` Python's."""
NUMBERS: Final = frozenset(
    [f"{kind}{bits}" for kind in ("int", "uint", "float") for bits in (16, 32, 64)]
    + ["int8", "uint8", "bool"]
)
MAX_SEEN_PARTS = 1000
MAX_SEEN_DEPTH = 8
"""Of the values of JSON in one file. What lies beyond has no known type."""

_INT64: Final = range(-(2**63), 2**63)
_LEAVES: Final = {bool: "bool", int: "int64", float: "float64", str: "string", type(None): "null"}
_UNIT: Final = re.compile(r"(?<=^time)\d.*|(?<=^date).*|(?<=^duration).*|\[[mun]?s|(?<=tz=).*")
"""What makes no difference to times in samples, which are text or seconds."""
_TENSOR: Final = re.compile(r".*\d]")


class ValueType(Struct, frozen=True, omit_defaults=True):
    name: str
    parts: tuple[tuple[str, ValueType], ...] = ()
    """The members of a struct, the key and the value of a map, or the items of a list, which have no name."""
    is_widened: bool = False
    """Some values are stored as a narrower number."""
    is_large: bool = False
    """It has integers that int64 cannot hold, at any depth."""
    is_empty: bool = False
    """It has only nulls."""
    is_cast: bool = False
    """It was asked for, so batches have it too."""

    def __str__(self) -> str:
        if self.name == STRUCT:
            return f"{{{', '.join(f'{name}: {part}' for name, part in self.parts)}}}"
        if self.name == MAP:
            return f"map<{', '.join(str(part) for _, part in self.parts)}>"
        return f"{self.parts[0][1]}[]" if self.parts else self.name

    @property
    def item(self) -> ValueType:
        """What is within all of its lists."""
        return self.parts[0][1].item if self.parts and self.name in (ARRAY, LIST) else self


NULL: Final = ValueType("null")
NO_FLOATS: Final = ValueType("float64", is_empty=True)
"""What pandas makes of a column without values, whatever it is meant to hold."""


def list_of(item: ValueType, name: str = ARRAY) -> ValueType:
    return ValueType(name, (("", item),))


def joined(one: ValueType, other: ValueType, *, is_strict: bool = False) -> ValueType:
    """The type that holds the values of both, or ``ANY``.

    Args:
        is_strict: structs must have the same members, truth values are no numbers, and no part may be ``ANY``.
    """
    for vague in (NULL, NO_FLOATS):
        if vague in (one, other):
            return other if one == vague else one
    if one == other:
        return one
    is_large, names = one.is_large or other.is_large, {one.name, other.name}
    if names <= NUMBERS:
        name = _wider(one.name, other.name, is_strict)
        is_widened = len(names) > 1 or one.is_widened or other.is_widened
        return ValueType(name, (), is_widened, is_large, is_cast=one.is_cast or other.is_cast)
    if not (one.parts and other.parts):
        return _either(one, other)
    if len(names) > 1 and names != {ARRAY, LIST}:
        return ValueType(ANY)
    parts = dict(one.parts)
    for name, part in other.parts:
        if name in parts or is_strict or len(parts) < MAX_SEEN_PARTS:
            parts[name] = joined(parts.get(name, NULL), part, is_strict=is_strict)
    are_alike = len(parts) == len(one.parts) == len(other.parts)
    if is_strict and (not are_alike or any(part.name == ANY for part in parts.values())):
        return ValueType(ANY)
    return ValueType(LIST if LIST in names else one.name, tuple(parts.items()), is_large=is_large)


def _wider(one: str, other: str, is_strict: bool) -> str:
    wider = np.promote_types(one, other).name
    if wider == "float64" and "float" not in one + other:  # uint64 beside a signed integer
        return ANY if is_strict else "int64"
    return ANY if is_strict and "bool" in (one, other) else wider


def _either(one: ValueType, other: ValueType) -> ValueType:
    """Of two types of which at least one has no parts."""
    for empty, full in ((one, other), (other, one)):
        is_tensor = empty == list_of(NULL) and _TENSOR.fullmatch(full.name)
        if is_tensor or (empty == ValueType(STRUCT) and full.name == STRUCT):
            return full
    if one.name.startswith("decimal") and other.name.startswith("decimal"):
        return other if is_whole_decimal(one.name) else one
    return one if _UNIT.sub("", one.name) == _UNIT.sub("", other.name) else ValueType(ANY)


def is_whole_decimal(name: str) -> bool:
    """Whether it has integers of more digits than a float holds, as the ids of databases do."""
    found = re.fullmatch(r"decimal\d+\((\d{1,3}), 0\)", name)
    return bool(found and int(found[1]) > 15)


class Seen:
    """Finds the type of values of JSON, which has no schema.

    Args:
        is_thorough: also of the members of objects in lists. These are never stacked, so only a query needs them.
    """

    def __init__(
        self, depth: int = 0, family: list[Seen] | None = None, is_thorough: bool = False
    ) -> None:
        self._depth, self._family = depth, [] if family is None else family
        self._is_thorough = is_thorough
        self._family.append(self)
        self._kinds: set[type] = set()
        self._members: dict[str, Seen] = {}
        self._items: Seen | None = None
        self._is_large = False

    def see(self, value: Any) -> None:
        self._kinds.add(kind := type(value))
        if kind is dict:
            for name, one in value.items():
                if member := self._members.get(name) or self._member(name):
                    member.see(one)
        elif kind is int:
            self._is_large |= value not in _INT64
        elif kind is list and value and self._depth < MAX_SEEN_DEPTH:
            self._items = self._items or Seen(self._depth + 1, self._family, self._is_thorough)
            self._items._see_all(value)

    def _see_all(self, values: list[Any]) -> None:
        kinds = set(map(type, values))
        self._kinds |= kinds
        if kinds == {int}:
            self._is_large |= max(values) not in _INT64
        elif kinds == {list} or (self._is_thorough and dict in kinds):
            for one in values:
                self.see(one)

    def _member(self, name: str) -> Seen | None:
        if self._depth < MAX_SEEN_DEPTH and len(self._family) <= MAX_SEEN_PARTS:
            self._members[name] = Seen(self._depth + 1, self._family, self._is_thorough)
        return self._members.get(name)

    def value_type(self) -> ValueType:
        found = [
            ValueType(name, is_large=self._is_large and kind is int)
            for kind, name in _LEAVES.items()
            if kind in self._kinds
        ]
        if list in self._kinds:
            found.append(list_of(self._items.value_type() if self._items else NULL, LIST))
        if dict in self._kinds:
            parts = (
                (name.encode(errors="replace").decode(), one.value_type())
                for name, one in self._members.items()
            )
            found.append(ValueType(STRUCT, tuple(parts)))
        return reduce(joined, found, NULL)
