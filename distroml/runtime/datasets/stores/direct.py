"""Reads chunks directly from their store and verifies them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from blake3 import blake3

from distroml.errors import DatasetChanged
from distroml.runtime.datasets.stores.interface import DataStore
from distroml.spec.store_urls import is_on_disk

if TYPE_CHECKING:
    from distroml.runtime.datasets.index import Span

READS = 2
"""The number of reads before a hash mismatch counts as a replaced file and not as corruption in transit."""


class DirectSupply:
    """A chunk source that reads from a store without caching, and verifies each chunk's hash."""

    def __init__(self, store: DataStore) -> None:
        self._store = store

    @property
    def is_on_disk(self) -> bool:
        return is_on_disk(self._store.url)

    def fetch(self, span: Span) -> bytes:
        how = "its bytes differ"
        for _ in range(READS):
            data, file_bytes = self._store.read(span.file, span.offset, span.length)
            if file_bytes != span.file_bytes:
                how = f"it has {file_bytes:,} bytes instead of {span.file_bytes:,}"
                break
            if has_hash(data, span.hash):
                return data
        raise DatasetChanged(
            f"The file {span.file!r} in {self._store.url} was replaced after the dataset was registered: {how}. Put "
            "it back, or register the files again as a new version."
        )


def has_hash(data: bytes, digest: bytes) -> bool:
    """Return whether ``data`` has the hash ``digest``. Unlike ``index.hash_of``, this does not need numpy."""
    return blake3(data).digest(len(digest)) == digest
