"""Stores the rows of ``metadata.csv`` and similar tables in the index of an image or audio dataset.

The rows are parsed once, at registration, and packed into one byte string in file order. A chunk's ``rows`` is the
number of rows that refer to its file, and its ``detail`` is the number of the first. File scans do not depend on
metadata.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from distroml.common.decoders import MsgpackDecoder, convert
from distroml.runtime.datasets.formats.arrays import array_of
from distroml.runtime.datasets.formats.interface import Chunk, Sample
from distroml.runtime.datasets.index import MAX_FINDINGS, Field, Finding, Index, Span
from distroml.runtime.datasets.order.sums import begins_of

SETTING: Final = "metadata"
OPTIONS: Final = ("encoding", "delimiter", "decimal", "header_line", "quote", "escape")
"""The fields of ``Parsing`` that apply to metadata tables."""

_ARRAY: Final = 1


class Metadata(Struct, frozen=True, kw_only=True):
    """The packed metadata rows of a dataset, as stored in an indexing plan."""

    sources: tuple[Span, ...]
    """The metadata tables that the rows came from, each as a span of the whole file."""
    fields: tuple[Field, ...]
    names: list[str]
    """The sorted names of the files that have rows."""
    counts: bytes
    """The number of rows for each file. Like ``borders``, this is an array of little-endian int64."""
    rows: bytes
    borders: bytes
    """The row offsets: row ``n`` is ``rows[borders[n] : borders[n + 1]]``."""
    skipped: int = 0
    findings: tuple[Finding, ...] = ()


def _extension(value: Any) -> Any:
    if isinstance(value, np.generic):
        return value.item()
    np.save(stream := io.BytesIO(), value, allow_pickle=False)
    return msgspec.msgpack.Ext(_ARRAY, stream.getvalue())


def packed_row(values: Sequence[Any]) -> bytes:
    """Serialize a row, with one value per field, as MessagePack. Errors from msgspec's encoder propagate."""
    return msgspec.msgpack.encode(values, enc_hook=_extension)


unpacked_row: Final = MsgpackDecoder(list, ext_hook=lambda _, data: array_of(bytes(data))).decode


def packed_borders(sizes: Sequence[int] | NDArray[Any]) -> bytes:
    """Return ``Metadata.borders`` for rows with the given sizes."""
    return begins_of(sizes).astype("<i8").tobytes()


def joined(index: Index, metadata: Metadata) -> Index:
    """Return a copy of ``index`` with the metadata rows attached to their files."""
    counts, chunks = np.frombuffer(metadata.counts, "<i8"), index.chunks.copy()
    numbers = {name: number for number, name in enumerate(metadata.names)}
    places = np.array([numbers[name] for name in index.names])[chunks["file"]]
    chunks["rows"], chunks["detail"] = counts[places], begins_of(counts)[places]
    table = {
        "sources": [list(msgspec.structs.astuple(span)) for span in metadata.sources],
        "columns": [field.name for field in metadata.fields],
        "rows": metadata.rows,
        "borders": metadata.borders,
    }
    summary = msgspec.structs.replace(
        index.summary,
        fields=tuple(
            {field.name: field for field in (*index.summary.fields, *metadata.fields)}.values()
        ),
        settings=index.summary.settings | {SETTING: table},
        skipped=index.summary.skipped + metadata.skipped,
        findings=(*metadata.findings, *index.summary.findings)[:MAX_FINDINGS],
    )
    return replace(index, summary=summary, chunks=chunks)


def rows_of(chunk: Chunk) -> Callable[[int], Sample]:
    """Return a function from a chunk's row number to its metadata fields, which are empty without metadata."""
    if (table := chunk.settings.get(SETTING)) is None:
        return lambda row: {}
    borders = np.frombuffer(table["borders"], "<i8", chunk.rows + 1, 8 * chunk.detail).tolist()
    rows, columns = table["rows"], table["columns"]
    return lambda row: dict(
        zip(columns, unpacked_row(rows[borders[row] : borders[row + 1]]), strict=True)
    )


def sources_of(index: Index) -> list[Span]:
    """Return the spans of a dataset's metadata tables, which are not among the index's files."""
    return convert(index.summary.settings.get(SETTING, {}).get("sources", []), list[Span])


def trimmed(excerpt: Index) -> Index:
    """Remove from a partial index the metadata rows of the chunks that it does not contain."""
    if (table := excerpt.summary.settings.get(SETTING)) is None:
        return excerpt
    borders, chunks = np.frombuffer(table["borders"], "<i8"), excerpt.chunks.copy()
    rows = [
        table["rows"][borders[row] : borders[row + 1]]
        for first, count in zip(chunks["detail"].tolist(), chunks["rows"].tolist(), strict=True)
        for row in range(first, first + count)
    ]
    chunks["detail"] = begins_of(chunks["rows"])[:-1]
    table = table | {"rows": b"".join(rows), "borders": packed_borders(list(map(len, rows)))}
    settings = excerpt.summary.settings | {SETTING: table}
    summary = msgspec.structs.replace(excerpt.summary, settings=settings)
    return replace(excerpt, summary=summary, chunks=chunks)
