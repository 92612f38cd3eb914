"""A dataset's query (column selection, casts and filter), and the fields that it reads and produces."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Final

import msgspec

from distroml.common.decoders import convert
from distroml.common.text.suggestions import meant
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.queries import casts, filter_syntax, paths
from distroml.runtime.datasets.schema import labels
from distroml.runtime.datasets.schema.fields import field_of, type_of
from distroml.runtime.datasets.schema.value_types import ANY, NULL, NUMBERS, STRUCT, ValueType

SETTING: Final = "query"
"""The query's key in a dataset's settings and in each file's decoding metadata."""

_OF_JSON: Final = ("list", "object", "json")
"""The displayed types of nested JSON fields, which do not depend on their members."""
_ALSO_CALLED: Final = {
    "str": "string",
    "text": "string",
    "int": "int64",
    "long": "int64",
    "float": "float32",
    "half": "float16",
    "double": "float64",
}


@dataclass(frozen=True)
class Query:
    """The column selection, casts and filter that a dataset was registered with."""

    columns: tuple[str, ...] | None
    casts: dict[str, str]
    filter: str | None

    @cached_property
    def tree(self) -> filter_syntax.Node | None:
        return None if self.filter is None else filter_syntax.parse(self.filter)

    @cached_property
    def filtered(self) -> list[str]:
        """The field paths that the filter refers to."""
        return filter_syntax.names_in(self.tree) if self.tree else []

    @cached_property
    def changes(self) -> dict[str, str]:
        """The casts that can change a value, that is, all but those to ``any``."""
        return {name: target for name, target in self.casts.items() if target != ANY}

    @cached_property
    def names(self) -> list[str]:
        return list(dict.fromkeys([*(self.columns or ()), *self.casts, *self.filtered]))

    @cached_property
    def judged(self) -> frozenset[str]:
        """The fields whose values decide whether a sample is kept."""
        return keys_of([*self.filtered, *self.changes])

    @cached_property
    def chosen(self) -> frozenset[str] | None:
        """The top-level fields that the selected columns come from, or None for all fields."""
        return None if self.columns is None else keys_of(self.columns)

    @cached_property
    def needed(self) -> frozenset[str] | None:
        """The top-level fields that must be decoded, or None for all fields."""
        return None if self.chosen is None else self.chosen | self.judged

    def check_has(self, file: str, names: Iterable[str]) -> None:
        """Raise ``InvalidDataset`` unless a table with the columns ``names`` has every field that the query uses."""
        known = dict.fromkeys(names)
        if name := next((path for path in self.names if not paths.split(path, known)), None):
            raise self.unknown(file, name, advice_on(name, list(known)))

    def unknown(self, where: str, name: str, advice: str) -> InvalidDataset:
        option, field = ("--cast", "casts") if name in self.casts else ("--filter", "filter")
        if name in (self.columns or ()):
            option, field = "--columns", "columns"
        return InvalidDataset(
            f"{option} names {name!r}, and {where} has no such field{advice}.",
            field=f"parsing.{field}",
        )

    def cast_fields(self, fields: Iterable[Field], *, is_final: bool = False) -> list[Field]:
        """Return ``fields`` with the types they have after the casts. Raise ``InvalidDataset`` for an impossible cast."""
        by_name = {field.name: field for field in fields}
        for name, target in self.changes.items():
            if place := paths.split(name, by_name):
                try:
                    by_name[place[0]] = _cast_field(by_name[place[0]], place[1], target, is_final)
                except casts.Lossy as error:
                    raise InvalidDataset(
                        f"{name!r} cannot be cast to {target}: it {error}.", field="parsing.casts"
                    ) from None
        return list(by_name.values())

    def fields(self, fields: Iterable[Field], *, is_final: bool = False) -> tuple[Field, ...]:
        """Return the fields that samples have after casts and column selection. This is idempotent.

        Args:
            is_final: whether ``fields`` describe the whole dataset and not just one file.
        """
        by_name = {field.name: field for field in self.cast_fields(fields, is_final=is_final)}
        chosen = []
        for name in self.columns or by_name:
            if name in by_name:
                chosen.append(by_name[name])
            elif place := paths.split(name, by_name):
                holder = by_name[place[0]]
                type = paths.type_at(type_of(holder), place[1]) or NULL
                chosen.append(field_of(name, type, text="json" if holder.type == "json" else ""))
            elif is_final:  # only samples that are not kept have it
                chosen.append(field_of(name, NULL))
        return tuple(self.cast_fields(chosen, is_final=is_final))

    def casting(self, names: Iterable[str]) -> Callable[[dict[str, Any]], None]:
        """Return a function that casts the named fields of a sample in place, raising ``Lossy`` with the field name."""
        steps = [(name, casts.caster(self.changes[name])) for name in names]

        def cast(sample: dict[str, Any]) -> None:
            for name, change in steps:
                try:
                    paths.change_at(sample, name, change)
                except casts.Lossy as error:
                    raise casts.Lossy(f"{name!r} {error}") from None
                except RecursionError:
                    raise casts.Lossy(f"{name!r} is nested too deeply") from None

        return cast

    def casts_within(self, names: Sequence[str] | None) -> list[str]:
        """Return the paths of the casts that affect the fields ``names``, or of all casts if ``names`` is None."""
        return [path for path in self.changes if names is None or _overlaps(path, names)]


def query_of(parsing: Parsing) -> Query | None:
    """Build the query from parsing options, or return None if there is none. Raise ``InvalidDataset`` if invalid."""
    if parsing.columns is None and parsing.casts is None and parsing.filter is None:
        return None
    return _checked(Query(parsing.columns, parsing.casts or {}, parsing.filter))


def settings_of(parsing: Parsing) -> dict[str, Any]:
    """Return the query as dataset settings. They are empty without a query, so that other digests stay unchanged."""
    if (query := query_of(parsing)) is None:
        return {}
    columns = query.columns and list(query.columns)
    return {SETTING: {"columns": columns, "casts": parsing.casts, "filter": query.filter}}


def query_in(settings: Mapping[str, Any]) -> Query | None:
    """Return the query stored in dataset settings, or None. Raise ``ValueError`` or ``InvalidDataset`` if corrupt."""
    if SETTING not in settings:
        return None
    try:
        return query_of(convert(settings[SETTING], Parsing))
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def keys_of(names: Iterable[str]) -> frozenset[str]:
    """Return every top-level key under which the dotted paths ``names`` could be found."""
    return frozenset(key for name in names for key, _ in paths.splits(name))


def as_struct(fields: Iterable[Field]) -> ValueType:
    return ValueType(STRUCT, tuple((field.name, type_of(field)) for field in fields))


def advice_on(name: str, known: Sequence[str]) -> str:
    """Return a suffix for an unknown-field message, which suggests a close match or lists the known fields."""
    others = [other for other in known if other != name]
    return meant(name, others) or (f"; there are {labels.shown(others)}" if others else "")


def _checked(query: Query) -> Query:
    columns = query.columns
    if columns and (duplicates := [column for column in columns if columns.count(column) > 1]):
        raise InvalidDataset(f"--columns names {duplicates[0]!r} twice.", field="parsing.columns")
    used = [*query.filtered, *(columns or ())]
    for name, target in query.casts.items():
        if target not in casts.TYPES:
            raise InvalidDataset(
                f"--cast gives {name!r} the type {target!r}{meant(_ALSO_CALLED.get(target, target), casts.TYPES)}. "
                f"There are {', '.join(casts.TYPES)}; for a list, name the type of its items.",
                field="parsing.casts",
            )
        if columns and not _overlaps(name, used):
            raise InvalidDataset(
                f"--cast names {name!r}, which is neither in --columns nor in --filter{meant(name, used)}.",
                field="parsing.casts",
            )
    return query


def _overlaps(name: str, others: Sequence[str]) -> bool:
    """Return whether the path ``name`` equals, contains or is nested in one of ``others``."""
    return name in keys_of(others) or not keys_of([name]).isdisjoint(others)


def _cast_field(field: Field, member: str, target: str, is_final: bool) -> Field:
    if field.classes and target not in NUMBERS - {"bool"}:
        raise casts.Lossy("has the labels of classes, which are numbers")
    cast = partial(casts.cast_type, target=target, keeps_null=not is_final)
    type = paths.with_type_at(type_of(field), member, cast) if member else cast(type_of(field))
    keeps_type_name = field.type in _OF_JSON and bool(member or type.parts)
    # Fields of the type "json" are compared leniently between files.
    keeps_type_name |= field.type == "json" and not is_final
    changed = field_of(field.name, type, text=field.type if keeps_type_name else "")
    return msgspec.structs.replace(field, type=changed.type, detail=changed.detail)
