"""Chunks straight from their store, verified."""

from __future__ import annotations

from distroml.errors import DatasetChanged
from distroml.runtime.datasets.index import Span, hash_of
from distroml.runtime.datasets.stores.interface import DataStore


class DirectSupply:
    def __init__(self, store: DataStore) -> None:
        self._store = store

    def fetch(self, span: Span) -> bytes:
        data, file_bytes = self._store.read(span.file, span.offset, span.length)
        if file_bytes != span.file_bytes or hash_of(data) != span.hash:
            raise DatasetChanged(
                f"The file {span.file!r} in {self._store.url} was replaced after the dataset was registered. Put it "
                "back, or register the files again as a new version."
            )
        return data
