"""Builds values in which every field is set, from their types alone."""

from __future__ import annotations

import re
import zlib
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec import inspect as types

VARIANTS = 26
"""At least as many as the longest enumeration has members."""
_PATTERNED = (
    "a",
    "A",
    "ab" * 32,
    "ab" * 16,
    f"sha256:{'ab' * 32}",
    "/a",
    "https://example.invalid",
)
"""Texts to try where a field's own name does not match its pattern."""


def filled(kind: Any) -> list[Any]:
    """Return values of a type that together use each of its fields and choices."""
    info = types.type_info(kind)
    return [_fill(info, "value", variant) for variant in range(VARIANTS)]


def by_name(value: Any) -> Any:
    """Return a value as JSON data with the names of all fields, also of structs that are encoded as arrays."""
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    if isinstance(value, dict):
        return {str(key): by_name(one) for key, one in value.items() if one is not msgspec.UNSET}
    if isinstance(value, tuple | list):
        return [by_name(one) for one in value]
    return msgspec.json.decode(msgspec.json.encode(value))


def _choose(choices: Sequence[Any], variant: int) -> Any:
    assert len(choices) <= VARIANTS, f"raise VARIANTS to {len(choices)}"
    return choices[variant % len(choices)]


def _fill(info: Any, name: str, variant: int) -> Any:
    """Build one value. It depends on the field's name, so that swapped fields show."""
    match info:
        case types.Metadata():
            return _fill(info.type, name, variant)
        case types.StructType() | types.NamedTupleType():
            return info.cls(**{one.name: _fill(one.type, one.name, variant) for one in info.fields})
        case types.UnionType():
            members = [one for one in info.types if not isinstance(one, types.NoneType)]
            return _fill(_choose(members, variant), name, variant // len(members))
        case types.DictType():
            return {_fill(info.key_type, name, variant): _fill(info.value_type, name, variant)}
        case types.TupleType():
            return tuple(_fill(one, name, variant) for one in info.item_types)
        case types.CollectionType():
            return (_fill(info.item_type, name, variant),) * (info.min_length or 1)
    return _scalar(info, name, variant)


def _scalar(info: Any, name: str, variant: int) -> Any:
    match info:
        case types.EnumType():
            return _choose(list(info.cls), variant)
        case types.LiteralType():
            return _choose(info.values, variant)
        case types.BoolType():
            return _choose((True, False), variant)
        case types.IntType() | types.FloatType():
            return _number(info, zlib.crc32(name.encode()) % 1000 + 2)
        case types.StrType():
            texts = (name.ljust(info.min_length or 0, "a")[: info.max_length], *_PATTERNED)
            if matching := [one for one in texts if re.search(info.pattern or "", one)]:
                return matching[0]
        case types.BytesType():
            return name.encode()
        case types.AnyType():
            return name
    raise TypeError(f"cannot fill the field {name}: {info}")


def _number(info: Any, offset: int) -> float:
    least = info.ge or info.gt or 0
    most = info.lt if info.le is None else info.le
    if isinstance(info, types.FloatType):
        return least + offset + 0.5 if most is None else least + (most - least) * offset / 1024
    return least + offset if most is None else min(least + offset, most - (info.le is None))
