"""The samples of a chunk as a dataset's columns, casts and filter leave them. Pure.

The index counts the samples that are kept, and does not list them. For each chunk that has others too, the file's note says
how many it has in all, and a reader finds the kept ones again.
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

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats import partitions, pictures
from distroml.runtime.datasets.formats.interface import Chunk, Format, Rows, Sample, View
from distroml.runtime.datasets.formats.spilling import Keeper
from distroml.runtime.datasets.queries import filters, paths
from distroml.runtime.datasets.queries.casts import Lossy
from distroml.runtime.datasets.queries.query import SETTING, Query, keys_of

THINNED_ROW: Final = np.dtype([("offset", "<i8"), ("rows", "<i8"), ("has_broken", "?")])
"""A chunk of which not all ``rows`` are kept. ``has_broken``: a cast fails for some."""


class Noted(Struct, frozen=True, omit_defaults=True):
    """What a file's note says of the query."""

    thinned: bytes = b""
    hints: dict[str, filters.Hint] = {}
    filtered_out: int = 0
    lacking: dict[str, str] = {}
    """The names that none of its samples has, each with advice."""


def noted_in(note: Mapping[str, object]) -> Noted:
    try:
        return msgspec.convert(note.get(SETTING, {}), Noted)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def judge_of(
    query: Query, hints: Mapping[str, filters.Hint], *, tries_casts: bool
) -> Callable[[Sample], bool]:
    """Whether a sample is kept. It raises ``Lossy`` and ``Mismatch``.

    The filter sees its fields as they are cast. Other casts concern only the samples that it keeps.
    """
    holds = filters.condition(query.tree, hints) if query.tree else lambda sample: True
    first = query.casts_within(query.filtered)
    before = query.casting(first)
    after = query.casting(one for one in query.changes if tries_casts and one not in first)

    def is_kept(sample: Sample) -> bool:
        before(sample)
        if not holds(sample):
            return False
        after(sample)
        return True

    return is_kept


def to_judge(format: Format, chunk: Chunk, fields: frozenset[str]) -> tuple[Rows, Rows]:
    """The rows of a chunk as its format gives them, and with the values of their folders. Ask within ``undecoded``."""
    rows = format.decode(replace(chunk, wanted=fields, is_judged=True, keeper=Keeper()))
    return rows, partitions.added(rows, format.name, chunk)


def undecoded() -> pictures.Taking:
    return pictures.Taking("bytes")


def decode(query: Query, format: Format, chunk: Chunk) -> Rows:
    """In the place of ``format.decode``."""
    noted = noted_in(chunk.note)
    note = {key: one for key, one in chunk.note.items() if key != SETTING}
    thinned = np.frombuffer(noted.thinned, THINNED_ROW)
    at = bisect_left(thinned["offset"], chunk.offset)
    found = [one for one in thinned[at : at + 1].tolist() if one[0] == chunk.offset]
    _, count, has_broken = found[0] if found else (0, chunk.rows, False)
    whole = replace(chunk, rows=count, note=note)
    kept = undecoded().run(_kept, query, noted, format, whole, has_broken) if found else None
    if kept is not None and len(kept) != chunk.rows:
        raise InvalidDataset(
            f"The filter keeps {len(kept):,} samples in a chunk of {chunk.file}, and its index says {chunk.rows:,}. "
            "Register the files again."
        )
    rows = partitions.added(format.decode(replace(whole, wanted=query.chosen)), format.name, chunk)
    cast, columns = query.casting(query.casts_within(query.columns)), query.columns

    def get(row: int) -> Sample:
        cast(sample := rows[row if kept is None else kept[row]])
        return {name: paths.value_at(sample, name) for name in columns} if columns else sample

    return View(rows, get)


def _kept(query: Query, noted: Noted, format: Format, chunk: Chunk, has_broken: bool) -> array[int]:
    is_kept = judge_of(query, noted.hints, tries_casts=has_broken)
    _, rows = to_judge(format, chunk, query.judged if has_broken else keys_of(query.filtered))
    kept = array("q")
    for row in range(chunk.rows):
        try:
            if is_kept(rows[row]):
                kept.append(row)
        except Lossy:
            continue
    return kept
