"""Helpers for dataset fields: recognizing row indexes, and deriving value types."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final

from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.schema.value_types import Seen, ValueType, joined

MAX_REPORTED_FIELDS = 5

_INDEX: Final = re.compile(r"__index_level_\d+__|__null_dask_index__|Unnamed: 0(?:\.\d+)*")
"""Matches the names of row index columns, which survive conversions that lose a table's metadata."""


def is_index(field: Field) -> bool:
    """Return whether a field is a row index, such as pandas writes."""
    return field.is_index or bool(_INDEX.fullmatch(field.name))


def index_warnings(fields: Iterable[Field]) -> list[str]:
    names = [repr(field.name[:40]) for field in fields if is_index(field)][:MAX_REPORTED_FIELDS]
    warning = (
        f"Taken for the index of the rows, as pandas writes it: {', '.join(names)}. Samples have it, but a job learns "
        "from it only if dataset_options.inputs names it."
    )
    return [warning] if names else []


def type_of(field: Field) -> ValueType:
    return field.detail or ValueType(field.type)


def field_of(name: str, type: ValueType, *, text: str = "", is_index: bool = False) -> Field:
    """Create a ``Field`` of the given type. ``text`` overrides the type name shown to users."""
    text = text or str(type)
    return Field(name, text, None if type == ValueType(text) else type, is_index)


def all_fields(files: Iterable[Iterable[Field]]) -> list[Field]:
    """Return the union of several files' fields, assuming that equally named fields are decoded the same way."""
    by_name: dict[str, Field] = {}
    for field in (field for fields in files for field in fields):
        type = joined(type_of(by_name.get(field.name, field)), type_of(field))
        by_name[field.name] = field_of(field.name, type, text=field.type)
    return list(by_name.values())


class SeenFields:
    """Infers what a binary format's schema omits: the types inside JSON values, and whether integers exceed int64."""

    TYPES: Final = ("json", "uint64")

    def __init__(self) -> None:
        self._seen: defaultdict[str, Seen] = defaultdict(Seen)

    def see(self, name: str, type: str, value: Any) -> None:
        if type in self.TYPES:
            self._seen[name].see(value)

    def field(self, name: str, type: str) -> Field:
        if name not in self._seen:
            return Field(name, type)
        inferred = self._seen[name].value_type()
        detail = inferred if type == "json" else ValueType(type, is_large=inferred.is_large)
        return field_of(name, detail, text=type)
