"""Applies a dataset's column selection, casts and filter while decoding a chunk.

The index counts the retained samples but does not list them. For each partly retained chunk, it stores the total row
count, and the reader evaluates the filter again.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

import msgspec
import numpy as np
from msgspec import Struct

from distroml.common.decoders import convert
from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats import partitions, pictures
from distroml.runtime.datasets.formats.interface import Chunk, Format, Rows, Sample, View
from distroml.runtime.datasets.formats.spilling import Keeper
from distroml.runtime.datasets.queries import filters, paths
from distroml.runtime.datasets.queries.casts import Lossy
from distroml.runtime.datasets.queries.query import SETTING, Query, keys_of

THINNED_ROW: Final = np.dtype([("offset", "<i8"), ("rows", "<i8"), ("has_broken", "?")])
"""The record of a partly retained chunk: its offset, total row count, and whether a cast fails for any row."""


class Noted(Struct, frozen=True, omit_defaults=True):
    """The results of applying a dataset's filter and casts to one file, as stored in the index."""

    thinned: bytes = b""
    hints: dict[str, filters.Hint] = {}
    filtered_out: int = 0
    lacking: dict[str, str] = {}
    """The queried fields that no sample in the file has, each with a suggestion for the user."""


def noted_in(note: Mapping[str, object]) -> Noted:
    try:
        return convert(note.get(SETTING, {}), Noted)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def judge_of(
    query: Query, hints: Mapping[str, filters.Hint], *, tries_casts: bool
) -> Callable[[Sample], bool]:
    """Build a predicate that casts a sample in place and returns whether the filter retains it.

    The filter sees its fields after their casts. With ``tries_casts``, the other casts are then applied to retained
    samples. The predicate may raise ``Lossy`` and ``Mismatch``.
    """
    holds = filters.condition(query.tree, hints) if query.tree else lambda sample: True
    first = query.casts_within(query.filtered)
    before = query.casting(first)
    after = query.casting(name for name in query.changes if tries_casts and name not in first)

    def is_kept(sample: Sample) -> bool:
        before(sample)
        if not holds(sample):
            return False
        after(sample)
        return True

    return is_kept


def to_judge(format: Format, chunk: Chunk, fields: frozenset[str]) -> tuple[Rows, Rows]:
    """Decode a chunk's ``fields`` for filtering, and return the rows without and with partition values.

    Access the rows within ``undecoded()``, so that images are not decoded.
    """
    rows = format.decode(replace(chunk, wanted=fields, is_judged=True, keeper=Keeper()))
    return rows, partitions.added(rows, format.name, chunk)


def undecoded() -> pictures.Taking:
    """Return an image decoding context that leaves images as bytes."""
    return pictures.Taking("bytes")


def decode(query: Query, format: Format, chunk: Chunk) -> Rows:
    """Decode a chunk like ``format.decode``, then apply the query's filter, casts and column selection."""
    noted = noted_in(chunk.note)
    note = {key: value for key, value in chunk.note.items() if key != SETTING}
    thinned = np.frombuffer(noted.thinned, THINNED_ROW)
    at = bisect_left(thinned["offset"], chunk.offset)
    entries = [entry for entry in thinned[at : at + 1].tolist() if entry[0] == chunk.offset]
    _, count, has_broken = entries[0] if entries else (0, chunk.rows, False)
    whole = replace(chunk, rows=count, note=note)
    kept_rows = undecoded().run(_kept, query, noted, format, whole, has_broken) if entries else None
    if kept_rows is not None and len(kept_rows) != chunk.rows:
        raise InvalidDataset(
            f"The filter keeps {len(kept_rows):,} samples in a chunk of {chunk.file}, and its index says {chunk.rows:,}. "
            "Register the files again."
        )
    rows = partitions.added(format.decode(replace(whole, wanted=query.chosen)), format.name, chunk)
    cast, columns = query.casting(query.casts_within(query.columns)), query.columns

    def get(row: int) -> Sample:
        cast(sample := rows[row if kept_rows is None else kept_rows[row]])
        return {name: paths.value_at(sample, name) for name in columns} if columns else sample

    return View(rows, get)


def _kept(query: Query, noted: Noted, format: Format, chunk: Chunk, has_broken: bool) -> array[int]:
    is_kept = judge_of(query, noted.hints, tries_casts=has_broken)
    _, rows = to_judge(format, chunk, query.judged if has_broken else keys_of(query.filtered))
    kept_rows = array("q")
    for row in range(chunk.rows):
        try:
            if is_kept(rows[row]):
                kept_rows.append(row)
        except Lossy:
            continue
    return kept_rows
