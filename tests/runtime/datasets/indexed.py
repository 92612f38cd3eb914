"""A directory indexed and read back, as the tests of binary formats and previews need it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats.decoding import rows_of
from distroml.runtime.datasets.formats.interface import Sample
from distroml.runtime.datasets.index import Index, decode, encode
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.reading.dataset import Dataset, Member
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.local import LocalStore


def index_of(directory: Path, **parsing: Any) -> Index:
    """As it is after it was stored."""
    return decode(encode(build_index(LocalStore(directory), Parsing(**parsing))))


def samples_of(directory: Path, index: Index | None = None, **parsing: Any) -> list[Sample]:
    index = index or index_of(directory, **parsing)
    supply, samples = DirectSupply(LocalStore(directory)), []
    for chunk, (file, count) in enumerate(index.chunks[["file", "rows"]].tolist()):
        shared = index.shared_span(file)
        data = supply.fetch(index.span(chunk))
        rows = rows_of(index, chunk, data, supply.fetch(shared) if shared else b"")
        samples += [rows[row] for row in range(count)]
    return samples


def member_of(directory: Path, **parsing: Any) -> Member:
    supply = DirectSupply(LocalStore(directory))
    return Member(directory.name, index_of(directory, **parsing), supply)


def dataset_of(directory: Path, **parsing: Any) -> Dataset:
    return Dataset([member_of(directory, **parsing)])


def types_of(index: Index) -> dict[str, str]:
    return {field.name: field.type for field in index.summary.fields}
