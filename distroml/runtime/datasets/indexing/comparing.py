"""Rejects files with incompatible schemas early: first from headers and footers, then during the scan.

These checks reject only what the merge would also reject.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from msgspec.structs import replace

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats import (
    compression,
    csv_layout,
    csv_values,
    detection,
    npy,
    tokens,
)
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.formats.lines import HEAD_BYTES
from distroml.runtime.datasets.formats.tally import Broken
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.indexing.querying import of_file
from distroml.runtime.datasets.indexing.streams import read_range
from distroml.runtime.datasets.queries.query import query_in
from distroml.runtime.datasets.stores.interface import DataStore, Listed

MAX_PROBES = 256
"""The maximum number of files whose schema is probed before the scan. Each probe costs a request."""
MAX_SCHEMAS = 256
"""The maximum number of distinct schemas compared before the merge, since each is compared with all earlier ones."""

_PROBES_IN_FLIGHT: Final = 16
_SHARE: Final = 8
"""The minimum ratio of the files' total size to the bytes that the probes read."""

_Fields = tuple[Field, ...]


class Comparison:
    """An incremental compatibility check of the file schemas that one process has seen."""

    def __init__(self, format: str, settings: dict[str, Any]) -> None:
        self._format, self._settings = format, settings
        self._schemas: dict[_Fields, str] = {}

    def add(self, schemas: Iterable[tuple[str, _Fields]], *, has_all_before: bool = False) -> None:
        """Add the schemas of more files, in name order. Raise ``InvalidDataset`` if they are incompatible.

        Args:
            has_all_before: whether this process has seen all earlier files. Only then can it tell which JSON fields are
                new.
        """
        before = len(self._schemas)
        for name, fields in schemas:
            if fields and len(self._schemas) < MAX_SCHEMAS:
                self._schemas.setdefault(fields, name)
        if len(self._schemas) == before:
            return
        if self._format == "csv":  # a later file may still decide the column types
            csv_values.check_columns(self._schemas)
        elif self._format != "jsonl" or has_all_before:
            format_named(self._format).settle(self._settings, self._schemas)


def precheck(
    store: DataStore,
    files: Sequence[Listed],
    format: str,
    settings: dict[str, Any],
    parsing: Parsing,
    is_known: Callable[[Listed], bool],
) -> None:
    """Probe the schemas of evenly spaced files, and raise ``InvalidDataset`` if they are incompatible.

    The check is skipped with ``on_error: skip``, because only a full scan shows whether a file will be included.

    Args:
        is_known: returns whether an earlier version has a file. Such files are compatible, so only the first is probed.
    """
    if parsing.on_error == "skip" or format not in ("csv", "tokens", "npy", "parquet", "arrow"):
        return
    known = [file for file in files if is_known(file)]
    files = sorted(set(files).difference(known)) if known else files
    count = min(
        MAX_PROBES, len(files), sum(file.size_bytes for file in files) // (_SHARE * HEAD_BYTES)
    )
    if count < 2:
        return
    picked = [files[at * (len(files) - 1) // (count - 1)] for at in range(count)]
    picked = sorted(picked + known[:1])

    def probe(file: Listed) -> tuple[str, _Fields]:
        offset = max(file.size_bytes - HEAD_BYTES, 0) if format == "parquet" else 0
        data = read_range(store, file, offset, HEAD_BYTES) if file.size_bytes else b""
        try:
            fields = _fields_in(file, data, format, settings, parsing)
            return file.name, of_file(query_in(settings), format, fields)
        except Broken:
            return file.name, ()  # the scan will report the error

    with ThreadPoolExecutor(_PROBES_IN_FLIGHT, "dataset-look") as threads:
        Comparison(format, settings).add(threads.map(probe, picked))


def _fields_in(
    file: Listed, data: bytes, format: str, settings: dict[str, Any], parsing: Parsing
) -> _Fields:
    """Return a file's fields from its first bytes (for Parquet, its last), or none if they are inconclusive."""
    if format == "csv":
        return _columns_in(file.name, detection.unpacked_head(data), parsing)
    if format == "npy":
        return npy.fields_in(detection.unpacked_head(data))
    if format == "tokens":
        is_other = not data or compression.codec_of(data) or detection.problem_of(data, format)
        return () if is_other else tokens.fields_in(file.name, data, file.size_bytes, settings)
    from distroml.runtime.datasets.formats import tables  # needs pyarrow

    return tables.fields_in_footer(data) if format == "parquet" else tables.fields_in_head(data)


def _columns_in(name: str, head: bytes, parsing: Parsing) -> _Fields:
    lines = io.BytesIO(head[: head.rfind(b"\n") + 1])
    try:
        scanned = format_named("csv").scan(name, lines, replace(parsing, on_error="skip"), {})
    except InvalidDataset:
        return ()  # perhaps only because the rest is missing
    if scanned.warnings or sum(cut.rows for cut in scanned.cuts) < 2:
        return ()
    # Only later rows may show whether an unnamed column really exists.
    return tuple(
        Field(field.name, "")
        for at, field in enumerate(scanned.fields)
        if field.name != csv_layout.unnamed(at)
    )
