"""Listing of the metric, parameter and tag names that occur in a set of runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Annotated

from msgspec import Meta, Struct

from distroml.http.experiments.fields import Field, Kind
from distroml.http.experiments.filters import format_literal
from distroml.http.experiments.params import Value

MAX_NAMES = 2000
"""The maximum number of names listed for each of metrics, parameters and tags."""
MAX_VALUES = 8
MAX_VALUE_CHARACTERS = 128


class FieldName(Struct, frozen=True, kw_only=True):
    """The name of a metric, parameter or tag, with the number of runs that have it and sample values."""

    name: str
    field: Annotated[
        str, Meta(description="name to use in filter, sort and columns", examples=["metrics.loss"])
    ]
    runs: Annotated[int, Meta(description="number of runs that have the field")]
    values: Annotated[
        list[str],
        Meta(description=f"up to {MAX_VALUES} values from the newest runs, in filter syntax"),
    ]


class FieldNames(Struct, frozen=True, kw_only=True):
    """The metrics, parameters and tags by which runs can be filtered and sorted. Each list is sorted by name."""

    metrics: list[FieldName]
    params: list[FieldName]
    tags: list[FieldName]
    runs: Annotated[int, Meta(description="number of runs examined")]
    complete: Annotated[
        bool,
        Meta(
            description=f"false if a category has over {MAX_NAMES} names; those of the newest runs are listed"
        ),
    ]


class NameCounts:
    """Counts the runs that have each metric, parameter or tag name. Runs must be added newest first."""

    def __init__(self, kind: Kind) -> None:
        self._kind = kind
        self._runs = Counter[str]()
        self._values: dict[str, dict[Value, None]] = {}
        self._known: set[tuple[str, Value]] = set()
        self.complete = True

    def count(self, names: Iterable[str]) -> None:
        """Count the names of one run, dropping new names beyond ``MAX_NAMES``."""
        self._runs.update(names)
        while len(self._runs) > MAX_NAMES:
            self._runs.popitem()
            self.complete = False

    def add(self, values: Mapping[str, Value]) -> None:
        """Count the names of one run, and record up to ``MAX_VALUES`` distinct values per name."""
        self.count(values.keys())
        for name, value in values.items() - self._known:
            if (
                name in self._runs
                and len(samples := self._values.setdefault(name, {})) < MAX_VALUES
            ):
                samples[value] = None
                self._known.add((name, value))

    def listed(self) -> list[FieldName]:
        return [
            FieldName(
                name=name,
                field=Field(self._kind, name).text,
                runs=runs,
                values=[
                    text
                    for text in map(format_literal, self._values.get(name, ()))
                    if len(text) <= MAX_VALUE_CHARACTERS
                ],
            )
            for name, runs in sorted(self._runs.items())
        ]
