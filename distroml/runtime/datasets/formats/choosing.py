"""What binary formats have in common when they pick their files and compare their fields. Pure."""

from __future__ import annotations

import codecs
import posixpath
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import TypeVar

import msgspec

from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.schema.fields import all_fields, field_of, is_index, type_of
from distroml.runtime.datasets.schema.value_types import ANY, joined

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
    """The fields of files that must all have the same, in any order, each with the type that holds all its values.

    Only an index of the rows may be missing or differ: pandas writes none where the rows are numbered from 0.
    """
    files = sorted(((name, found) for found, name in fields.items() if found), key=itemgetter(0))
    indexes = {one.name for _, found in files for one in found if is_index(one)}
    known: dict[str, tuple[Field, str]] = {}
    for name, found in files:
        if odd := ({one.name for one in found} ^ {one.name for one in files[0][1]}) - indexes:
            difference = f"only one of them has {', '.join(map(repr, sorted(odd)))}"
            raise _different(files[0][0], name, difference)
        for one in found:
            before, first = known.get(one.name, (one, name))
            if (both := _joined(before, one, may_differ=one.name in indexes)) is None:
                difference = f"{one.name!r} is {before.type} in one and {one.type} in the other"
                raise _different(first, name, difference)
            known[one.name] = both, first if both.type == before.type else name
    return tuple(one for one, _ in known.values())


def _joined(one: Field, other: Field, *, may_differ: bool) -> Field | None:
    if "json" in (one.type, other.type):
        return all_fields([[one, other]])[0] if one.type == other.type else None
    type = joined(type_of(one), type_of(other), is_strict=True)
    fits = may_differ or type.name != ANY
    return field_of(one.name, type, is_index=one.is_index or other.is_index) if fits else None


def _different(first: str, second: str, difference: str) -> InvalidDataset:
    return InvalidDataset(
        f"The files {first!r} and {second!r} have different fields: {difference}. Register them as separate datasets "
        "(--include, --exclude), which a job can mix."
    )
