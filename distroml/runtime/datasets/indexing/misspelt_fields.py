"""Reports misspelled field names for JSON Lines and WebDataset before the scan.

Only a full scan can prove that a field is absent. So a name is rejected only if the first samples of several files do
not have it but do have a similar one.
"""

from __future__ import annotations

import contextlib
import io
import posixpath
import tarfile
from collections.abc import Iterator, Sequence
from typing import Any, Final

from distroml.common.text.suggestions import meant
from distroml.errors import UNDECODABLE
from distroml.runtime.datasets.formats import detection, encodings, jsonl, lines, partitions
from distroml.runtime.datasets.indexing.streams import read_range
from distroml.runtime.datasets.queries import paths
from distroml.runtime.datasets.queries.query import query_in
from distroml.runtime.datasets.schema.value_types import ANY
from distroml.runtime.datasets.stores.interface import DataStore, Listed

MAX_PROBES = 16
LEAST_BYTES = 2**24
"""The minimum dataset size for this check. Smaller datasets are simply scanned, which is conclusive."""

_PROBE_BYTES: Final = {"jsonl": lines.HEAD_BYTES, "webdataset": 2**20}


def check(store: DataStore, files: Sequence[Listed], format: str, settings: dict[str, Any]) -> None:
    """Probe the start of several files, and raise ``InvalidDataset`` if a field in the query looks misspelled."""
    query = query_in(settings)
    if (
        not query
        or format not in _PROBE_BYTES
        or sum(file.size_bytes for file in files) < LEAST_BYTES
    ):
        return
    missing = [name for name in query.names if query.casts.get(name) != ANY]
    known: set[str] = set()
    count = min(MAX_PROBES, len(files))
    for file in (files[at * (len(files) - 1) // max(count - 1, 1)] for at in range(count)):
        if missing and file.size_bytes:
            head = detection.unpacked_head(read_range(store, file, 0, _PROBE_BYTES[format]))
            known.update(_keys(head) if format == "jsonl" else _extensions(head))
            known.update(partitions.values_of(file.name))
            missing = [name for name in missing if not paths.split(name, known)]
    for name in missing:
        if close := meant(name, sorted(known.difference(query.columns or ()))):
            advice = f"{close}. If later samples have it, say so with --cast {name}={ANY}"
            raise query.unknown("the beginning of the files", name, advice)


def _keys(head: bytes) -> Iterator[str]:
    for line in lines.split(
        encodings.as_utf8(head, encodings.of_head(head, None) or encodings.UTF8)
    ):
        with contextlib.suppress(*UNDECODABLE):
            sample = jsonl.parsed(line)
            yield from sample if type(sample) is dict else ()


def _extensions(head: bytes) -> Iterator[str]:
    yield "__key__"
    with (
        contextlib.suppress(tarfile.TarError),
        tarfile.open(fileobj=io.BytesIO(head), mode="r|") as tar,
    ):
        for member in tar:
            yield posixpath.basename(member.name).partition(".")[2].lower()
