"""The structured types of field values, and how types from several files are merged."""

from __future__ import annotations

import re
from functools import reduce
from typing import Any, Final

import numpy as np
from msgspec import Struct

STRUCT, MAP, ARRAY, LIST, ANY = "{}", "map<>", "[]", "list[]", "any"
"""The names of composite and unknown types. An ``ARRAY`` holds numpy numbers, and a ``LIST`` Python numbers."""
NUMBERS: Final = frozenset(
    [f"{kind}{bits}" for kind in ("int", "uint", "float") for bits in (16, 32, 64)]
    + ["int8", "uint8", "bool"]
)
MAX_SEEN_PARTS = 1000
MAX_SEEN_DEPTH = 8
"""Limits on type inference for the JSON values of one file. Members beyond them have no known type."""

_INT64: Final = range(-(2**63), 2**63)
_LEAVES: Final = {bool: "bool", int: "int64", float: "float64", str: "string", type(None): "null"}
_UNIT: Final = re.compile(r"(?<=^time)\d.*|(?<=^date).*|(?<=^duration).*|\[[mun]?s|(?<=tz=).*")
"""Matches the unit and zone in a temporal type's name. They are ignored, since samples hold strings or seconds."""
_TENSOR: Final = re.compile(r".*\d]")


class ValueType(Struct, frozen=True, omit_defaults=True):
    """The type of a field's values, including the types of nested members."""

    name: str
    parts: tuple[tuple[str, ValueType], ...] = ()
    """The members of a struct, the key and the value of a map, or the items of a list, which have no name."""
    is_widened: bool = False
    """Whether some values are stored as a narrower numeric type."""
    is_large: bool = False
    """Whether there are integers too large for int64, at any depth."""
    is_empty: bool = False
    """Whether all values are null."""
    is_cast: bool = False
    """Whether the user requested this type with a cast, so that batches keep it too."""

    def __str__(self) -> str:
        if self.name == STRUCT:
            return f"{{{', '.join(f'{name}: {part}' for name, part in self.parts)}}}"
        if self.name == MAP:
            return f"map<{', '.join(str(part) for _, part in self.parts)}>"
        return f"{self.parts[0][1]}[]" if self.parts else self.name

    @property
    def item(self) -> ValueType:
        """The innermost element type of nested lists, or this type itself if it is not a list."""
        return self.parts[0][1].item if self.parts and self.name in (ARRAY, LIST) else self


NULL: Final = ValueType("null")
NO_FLOATS: Final = ValueType("float64", is_empty=True)
"""The type that pandas gives a column without values, whatever it is meant to hold."""


def list_of(item: ValueType, name: str = ARRAY) -> ValueType:
    return ValueType(name, (("", item),))


def joined(first: ValueType, second: ValueType, *, is_strict: bool = False) -> ValueType:
    """Return a type that can hold the values of both types, or ``ANY`` if there is none.

    Args:
        is_strict: require structs to have the same members, keep booleans apart from numbers, and allow no ``ANY``
            parts.
    """
    for vague in (NULL, NO_FLOATS):
        if vague in (first, second):
            return second if first == vague else first
    if first == second:
        return first
    is_large, names = first.is_large or second.is_large, {first.name, second.name}
    if names <= NUMBERS:
        name = _wider(first.name, second.name, is_strict)
        is_widened = len(names) > 1 or first.is_widened or second.is_widened
        return ValueType(name, (), is_widened, is_large, is_cast=first.is_cast or second.is_cast)
    if not (first.parts and second.parts):
        return _either(first, second)
    if len(names) > 1 and names != {ARRAY, LIST}:
        return ValueType(ANY)
    parts = dict(first.parts)
    for name, part in second.parts:
        if name in parts or is_strict or len(parts) < MAX_SEEN_PARTS:
            parts[name] = joined(parts.get(name, NULL), part, is_strict=is_strict)
    same_members = len(parts) == len(first.parts) == len(second.parts)
    if is_strict and (not same_members or any(part.name == ANY for part in parts.values())):
        return ValueType(ANY)
    return ValueType(LIST if LIST in names else first.name, tuple(parts.items()), is_large=is_large)


def _wider(first: str, second: str, is_strict: bool) -> str:
    wider = np.promote_types(first, second).name
    if wider == "float64" and "float" not in first + second:  # uint64 beside a signed integer
        return ANY if is_strict else "int64"
    return ANY if is_strict and "bool" in (first, second) else wider


def _either(first: ValueType, second: ValueType) -> ValueType:
    """Merge two types, at least one of which has no nested types, returning ``ANY`` if they are incompatible."""
    for empty, full in ((first, second), (second, first)):
        is_tensor = empty == list_of(NULL) and _TENSOR.fullmatch(full.name)
        if is_tensor or (empty == ValueType(STRUCT) and full.name == STRUCT):
            return full
    if first.name.startswith("decimal") and second.name.startswith("decimal"):
        return second if is_whole_decimal(first.name) else first
    return first if _UNIT.sub("", first.name) == _UNIT.sub("", second.name) else ValueType(ANY)


def is_whole_decimal(name: str) -> bool:
    """Return whether a decimal type holds integers with more digits than a float can, like database ids."""
    match = re.fullmatch(r"decimal\d+\((\d{1,3}), 0\)", name)
    return bool(match and int(match[1]) > 15)


class Seen:
    """Infers the type of JSON values from examples.

    Args:
        is_thorough: also inspect the members of objects inside lists. They are never stacked, so only a query needs
            them.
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
            for name, item in value.items():
                if member := self._members.get(name) or self._member(name):
                    member.see(item)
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
            for item in values:
                self.see(item)

    def _member(self, name: str) -> Seen | None:
        if self._depth < MAX_SEEN_DEPTH and len(self._family) <= MAX_SEEN_PARTS:
            self._members[name] = Seen(self._depth + 1, self._family, self._is_thorough)
        return self._members.get(name)

    def value_type(self) -> ValueType:
        types = [
            ValueType(name, is_large=self._is_large and kind is int)
            for kind, name in _LEAVES.items()
            if kind in self._kinds
        ]
        if list in self._kinds:
            types.append(list_of(self._items.value_type() if self._items else NULL, LIST))
        if dict in self._kinds:
            parts = (
                (name.encode(errors="replace").decode(), member.value_type())
                for name, member in self._members.items()
            )
            types.append(ValueType(STRUCT, tuple(parts)))
        return reduce(joined, types, NULL)
