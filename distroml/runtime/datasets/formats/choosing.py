"""Helpers that binary formats share for selecting files and comparing schemas."""

from __future__ import annotations

import codecs
import posixpath
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import TypeVar

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.schema.fields import all_fields, field_of, is_index, type_of
from distroml.runtime.datasets.schema.value_types import ANY, joined

_T = TypeVar("_T")


def without(names: Sequence[str], *manifests: str) -> list[str]:
    return [name for name in names if posixpath.basename(name) not in manifests]


def side_file(read: Callable[[str], bytes], name: str, type: type[_T]) -> _T:
    """Read and parse a JSON sidecar file that describes the data files."""
    data = read(name).removeprefix(codecs.BOM_UTF8)
    try:
        return decode_json(data, type=type)
    except UNDECODABLE as error:
        raise InvalidDataset(
            f"The file {name!r}, which describes the dataset, cannot be read: {error}. Repair it."
        ) from None


def same_fields(fields: dict[tuple[Field, ...], str]) -> tuple[Field, ...]:
    """Merge the schemas of files that must have the same field names, widening each type to hold all values.

    ``fields`` maps each distinct schema to its first file. Field order is ignored. Only a row index may be missing or
    differ, because pandas writes none for rows numbered from 0. Other conflicts raise ``InvalidDataset``.
    """
    files = sorted(((name, schema) for schema, name in fields.items() if schema), key=itemgetter(0))
    indexes = {field.name for _, schema in files for field in schema if is_index(field)}
    known: dict[str, tuple[Field, str]] = {}
    for name, schema in files:
        if (
            odd := ({field.name for field in schema} ^ {field.name for field in files[0][1]})
            - indexes
        ):
            difference = f"only one of them has {', '.join(map(repr, sorted(odd)))}"
            raise _different(files[0][0], name, difference)
        for field in schema:
            before, first = known.get(field.name, (field, name))
            if (merged := _joined(before, field, may_differ=field.name in indexes)) is None:
                difference = f"{field.name!r} is {before.type} in one and {field.type} in the other"
                raise _different(first, name, difference)
            known[field.name] = merged, first if merged.type == before.type else name
    return tuple(field for field, _ in known.values())


def _joined(field: Field, other: Field, *, may_differ: bool) -> Field | None:
    if "json" in (field.type, other.type):
        return all_fields([[field, other]])[0] if field.type == other.type else None
    type = joined(type_of(field), type_of(other), is_strict=True)
    fits = may_differ or type.name != ANY
    return field_of(field.name, type, is_index=field.is_index or other.is_index) if fits else None


def _different(first: str, second: str, difference: str) -> InvalidDataset:
    return InvalidDataset(
        f"The files {first!r} and {second!r} have different fields: {difference}. Register them as separate datasets "
        "(--include, --exclude), which a job can mix."
    )
