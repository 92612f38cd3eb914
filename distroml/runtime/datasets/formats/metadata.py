"""The rows of ``metadata.csv`` and the like, as an index keeps them for the images or audio files that they name. Pure.

They are parsed once, at registration, and packed into one string of bytes in the order of their files. A chunk has as many
``rows`` as name its file, and its ``detail`` is the number of the first. The scan of a file knows nothing of them.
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

from distroml.runtime.datasets.formats.arrays import array_of
from distroml.runtime.datasets.formats.interface import Chunk, Sample
from distroml.runtime.datasets.index import MAX_FINDINGS, Field, Finding, Index, Span
from distroml.runtime.datasets.order.sums import begins_of

SETTING: Final = "metadata"
OPTIONS: Final = ("encoding", "delimiter", "decimal", "header_line", "quote", "escape")
"""The fields of ``Parsing`` that say how a file of metadata is read."""

_ARRAY: Final = 1


class Metadata(Struct, frozen=True, kw_only=True):
    """As a plan has them."""

    sources: tuple[Span, ...]
    """The whole files that they are from."""
    fields: tuple[Field, ...]
    names: list[str]
    """Of the files that have rows, in order."""
    counts: bytes
    """How many rows each has. Like ``borders`` it is of little-endian int64."""
    rows: bytes
    borders: bytes
    """Row ``n`` is ``rows[borders[n] : borders[n + 1]]``."""
    skipped: int = 0
    findings: tuple[Finding, ...] = ()


def _extension(value: Any) -> Any:
    if isinstance(value, np.generic):
        return value.item()
    np.save(stream := io.BytesIO(), value, allow_pickle=False)
    return msgspec.msgpack.Ext(_ARRAY, stream.getvalue())


def packed_row(values: Sequence[Any]) -> bytes:
    """One value for each field. Raises as msgspec's encoder does."""
    return msgspec.msgpack.encode(values, enc_hook=_extension)


unpacked_row: Final = msgspec.msgpack.Decoder(
    list, ext_hook=lambda _, data: array_of(bytes(data))
).decode


def packed_borders(sizes: Sequence[int] | NDArray[Any]) -> bytes:
    """``Metadata.borders`` for rows of these sizes."""
    return begins_of(sizes).astype("<i8").tobytes()


def joined(index: Index, metadata: Metadata) -> Index:
    """The index of files as they were scanned, with their metadata."""
    counts, chunks = np.frombuffer(metadata.counts, "<i8"), index.chunks.copy()
    numbers = {name: number for number, name in enumerate(metadata.names)}
    places = np.array([numbers[name] for name in index.names])[chunks["file"]]
    chunks["rows"], chunks["detail"] = counts[places], begins_of(counts)[places]
    table = {
        "sources": [list(msgspec.structs.astuple(one)) for one in metadata.sources],
        "columns": [one.name for one in metadata.fields],
        "rows": metadata.rows,
        "borders": metadata.borders,
    }
    summary = msgspec.structs.replace(
        index.summary,
        fields=tuple({one.name: one for one in (*index.summary.fields, *metadata.fields)}.values()),
        settings=index.summary.settings | {SETTING: table},
        skipped=index.summary.skipped + metadata.skipped,
        findings=(*metadata.findings, *index.summary.findings)[:MAX_FINDINGS],
    )
    return replace(index, summary=summary, chunks=chunks)


def rows_of(chunk: Chunk) -> Callable[[int], Sample]:
    """The metadata of each sample of a chunk; empty in a dataset without any."""
    if (table := chunk.settings.get(SETTING)) is None:
        return lambda row: {}
    borders = np.frombuffer(table["borders"], "<i8", chunk.rows + 1, 8 * chunk.detail).tolist()
    rows, columns = table["rows"], table["columns"]
    return lambda row: dict(
        zip(columns, unpacked_row(rows[borders[row] : borders[row + 1]]), strict=True)
    )


def sources_of(index: Index) -> list[Span]:
    """The files of metadata that belong to a version, beside those of its index."""
    return msgspec.convert(index.summary.settings.get(SETTING, {}).get("sources", []), list[Span])


def trimmed(excerpt: Index) -> Index:
    """Some chunks of an index, without the metadata of all others."""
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
