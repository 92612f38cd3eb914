"""What binary formats have in common when they pick their files and compare their fields. Pure."""

from __future__ import annotations

import codecs
import posixpath
from collections.abc import Callable, Sequence
from typing import TypeVar

import msgspec

from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.runtime.datasets.index import Field

_T = TypeVar("_T")


def without(names: Sequence[str], *manifests: str) -> list[str]:
    return [name for name in names if posixpath.basename(name) not in manifests]


def side_file(read: Callable[[str], bytes], name: str, type: type[_T]) -> _T:
    """A JSON file that describes the others."""
    data = read(name).removeprefix(codecs.BOM_UTF8)
    try:
        return msgspec.json.decode(data, type=type)
    except UNDECODABLE as error:
        raise InvalidDataset(
            f"The file {name!r}, which describes the dataset, cannot be read: {error}. Repair it."
        ) from None


def same_fields(fields: dict[tuple[Field, ...], str]) -> tuple[Field, ...]:
    """The fields of files that must all have the same, in any order. A column of nothing but nulls fits any type."""
    files = sorted((name, found) for found, name in fields.items() if found)
    types: dict[str, tuple[str, str]] = {}
    for name, found in files:
        if odd := {one.name for one in found} ^ {one.name for one in files[0][1]}:
            _refuse(files[0][0], name, f"only one of them has {', '.join(map(repr, sorted(odd)))}")
        for one in found:
            type, first = types.setdefault(one.name, (one.type, name))
            if _is_vague(type, one.type):
                types[one.name] = one.type, name
            elif type != one.type and not _is_vague(one.type, type):
                _refuse(first, name, f"{one.name!r} is {type} in one and {one.type} in the other")
    return tuple(Field(name, type) for name, (type, _) in types.items())


def _is_vague(type: str, other: str) -> bool:
    return type != other and (type == "null" or (type == "null[]" and other.endswith("]")))


def _refuse(first: str, second: str, difference: str) -> None:
    raise InvalidDataset(
        f"The files {first!r} and {second!r} have different fields: {difference}. Register them as separate datasets "
        "(--include, --exclude), which a job can mix."
    )
