"""Columnar rows, which can be batched without building a dict for each sample."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter, call, itemgetter
from typing import Any, final

from distroml.runtime.datasets.formats.interface import Rows, Sample

Getter = Callable[[int], Any]
"""A function that returns a column's value for a row number."""


@final
class ByColumn:
    """``Rows`` that build each sample by calling one getter per column."""

    __slots__ = ("_pairs", "getters", "names", "size_bytes")

    def __init__(self, getters: Mapping[str, Getter], size_bytes: int) -> None:
        self.names, self.getters = tuple(getters), tuple(getters.values())
        self.size_bytes, self._pairs = size_bytes, tuple(getters.items())

    def __getitem__(self, row: int, /) -> Sample:
        sample = {}
        for name, get in self._pairs:  # a comprehension would be one more call
            sample[name] = get(row)
        return sample


def columns_of(chunks: Sequence[Rows], rows: Sequence[int]) -> dict[str, list[Any]] | None:
    """Gather the samples ``chunks[i][rows[i]]`` into one list of values per field.

    Return None unless all chunks are ``ByColumn`` with the same fields. A wrapper may modify samples, so it has to be
    read row by row.
    """
    if set(map(type, chunks)) != {ByColumn}:
        return None
    distinct = list(map(attrgetter("names"), set(chunks)))
    if distinct.count(names := distinct[0]) < len(distinct):
        return None
    getters = list(map(attrgetter("getters"), chunks))
    return {
        name: list(map(call, map(itemgetter(at), getters), rows)) for at, name in enumerate(names)
    }
