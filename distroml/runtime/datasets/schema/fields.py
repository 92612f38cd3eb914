"""What follows from the fields of a dataset: which are a writer's bookkeeping, and of what type their values are. Pure."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final

from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.schema.value_types import Seen, ValueType, joined

MAX_REPORTED_FIELDS = 5

_INDEX: Final = re.compile(r"__index_level_\d+__|__null_dask_index__|Unnamed: 0(?:\.\d+)*")
"""These names stay when a table is converted, and its metadata are lost."""


def is_index(field: Field) -> bool:
    """Whether it numbers or names the rows, as pandas' index does."""
    return field.is_index or bool(_INDEX.fullmatch(field.name))


def index_warnings(fields: Iterable[Field]) -> list[str]:
    names = [repr(one.name[:40]) for one in fields if is_index(one)][:MAX_REPORTED_FIELDS]
    warning = (
        f"Taken for the index of the rows, as pandas writes it: {', '.join(names)}. Samples have it, but a job learns "
        "from it only if dataset_options.inputs names it."
    )
    return [warning] if names else []


def type_of(field: Field) -> ValueType:
    return field.detail or ValueType(field.type)


def field_of(name: str, type: ValueType, *, text: str = "", is_index: bool = False) -> Field:
    """``text`` is what is shown to people, if not ``type`` itself."""
    text = text or str(type)
    return Field(name, text, None if type == ValueType(text) else type, is_index)


def all_fields(files: Iterable[Iterable[Field]]) -> list[Field]:
    """Each field that any of the files has, where all decode it alike."""
    found: dict[str, Field] = {}
    for one in (one for fields in files for one in fields):
        type = joined(type_of(found.get(one.name, one)), type_of(one))
        found[one.name] = field_of(one.name, type, text=one.type)
    return list(found.values())


class SeenFields:
    """What only the values show about the fields of a binary format: the types within JSON, and how large integers are."""

    TYPES: Final = ("json", "uint64")

    def __init__(self) -> None:
        self._seen: defaultdict[str, Seen] = defaultdict(Seen)

    def see(self, name: str, type: str, value: Any) -> None:
        if type in self.TYPES:
            self._seen[name].see(value)

    def field(self, name: str, type: str) -> Field:
        if name not in self._seen:
            return Field(name, type)
        found = self._seen[name].value_type()
        detail = found if type == "json" else ValueType(type, is_large=found.is_large)
        return field_of(name, detail, text=type)
