"""Applies column selection, casts and filters to image or audio datasets with metadata.

File scans do not see metadata, so its rows are filtered during planning. The index holds only the retained rows, and
files without any are never read.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import Any

import numpy as np
from msgspec.structs import replace

from distroml.common.text.quantities import counted
from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import detection, metadata, partitions
from distroml.runtime.datasets.formats.folders import LABEL, Folder
from distroml.runtime.datasets.formats.interface import Format, Sample, Scanned
from distroml.runtime.datasets.formats.metadata import Metadata
from distroml.runtime.datasets.formats.querying import judge_of
from distroml.runtime.datasets.index import Summary
from distroml.runtime.datasets.indexing import querying
from distroml.runtime.datasets.queries.casts import Lossy
from distroml.runtime.datasets.queries.filters import Mismatch
from distroml.runtime.datasets.queries.query import Query, query_in


def kept(
    rows: Metadata, format: Format, settings: dict[str, Any], parsing: Parsing
) -> tuple[Metadata, list[str]]:
    """Filter metadata rows, and return the rest with warnings. Raise ``InvalidDataset`` if the query does not fit."""
    if (query := query_in(settings)) is None:
        return rows, []
    assert isinstance(format, Folder)
    summary, source = _checked(query, rows, format, settings), rows.sources[0].file
    if not query.judged:
        return rows, []
    broken, counts, packed = Scanned(), dict[str, int](), list[bytes]()
    where = source
    try:
        is_kept = judge_of(query, querying.hints_of(query, summary), tries_casts=True)
        for where, number, data, sample in _samples(rows, format, settings):
            try:
                if is_kept(sample):
                    counts[where] = counts.get(where, 0) + 1
                    packed.append(data)
            except Lossy as error:
                broken.leave_out(where, number, f"in its metadata, {error}", parsing, "row")
    except Mismatch as error:
        raise querying.mismatch(where, error) from None
    total = counted(len(rows.borders) // 8 - 1 - broken.skipped, "row")
    if not packed:
        raise InvalidDataset(f"The filter and the casts keep none of {total} of metadata.")
    chosen = replace(
        rows,
        names=list(counts),
        counts=np.array(list(counts.values()), "<i8").tobytes(),
        rows=b"".join(packed),
        borders=metadata.packed_borders(list(map(len, packed))),
        skipped=rows.skipped + broken.skipped,
        findings=(*rows.findings, *broken.findings),
    )
    warning = f"The filter keeps {len(packed):,} of {total} of metadata."
    return chosen, [warning] if query.filter else []


def _checked(query: Query, rows: Metadata, format: Folder, planned: dict[str, Any]) -> Summary:
    """Validate the query's field names, and return the summary that the dataset would have without the query."""
    if own := [field.name for field in format.fields_of(planned) if field.name in query.judged]:
        raise InvalidDataset(
            f"With metadata, a filter or a cast cannot name {own[0]!r}, since files are chosen before they are read. "
            "Use a transform, or `distroml dataset prepare`."
        )
    fields, settings = format.settle(planned, {})
    fields, settings = partitions.settled(format.name, planned, (*fields, *rows.fields), settings)
    source = rows.sources[0].file
    for name, advice in querying.missing_in(query, format.name, source, fields).items():
        raise query.unknown(source, name, advice)
    return Summary(format=format.name, fields=fields, settings=settings)


def _samples(
    rows: Metadata, format: Folder, settings: dict[str, Any]
) -> Iterator[tuple[str, int, bytes, Sample]]:
    """Yield each metadata row's file name, number within that file, packed bytes, and sample without file contents."""
    borders, places = np.frombuffer(rows.borders, "<i8").tolist(), count()
    columns = [field.name for field in rows.fields]
    is_csv = detection.by_name(rows.sources[0].file) == "csv"
    for name, row_count in zip(rows.names, np.frombuffer(rows.counts, "<i8").tolist(), strict=True):
        label = format.settings_for(name, settings).get(LABEL)
        constants = partitions.constants_for(name, settings) | (
            {} if label is None else {LABEL: label}
        )
        for number, at in zip(range(1, row_count + 1), places, strict=False):
            data = rows.rows[borders[at] : borders[at + 1]]
            values = metadata.unpacked_row(data)
            if is_csv:  # to a filter, an empty cell is null
                values = [None if value == "" else value for value in values]
            yield name, number, data, constants | dict(zip(columns, values, strict=True))
