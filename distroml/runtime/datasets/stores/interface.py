"""The interfaces of the stores that hold the files of datasets. All methods block, and may be called from many threads."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Protocol

from distroml.runtime.storage.stores.objects import Listed, Range

if TYPE_CHECKING:
    from distroml.runtime.datasets.index import Span

__all__ = ["DataStore", "Listed", "Range", "Supply"]


class DataStore(Protocol):
    """A directory, or a prefix in a bucket.

    Methods raise ``DataAway`` where trying again later may help, ``DatasetChanged`` for a missing file, and
    ``InvalidDataset`` for a permanent failure.
    """

    url: str

    def list(self) -> Iterator[Listed]:
        """List all files recursively, in any order, except hidden files and the contents of hidden folders."""
        ...

    def read(self, name: str, offset: int, length: int) -> Range:
        """Read up to ``length`` bytes at ``offset``, and return them with the file's size."""
        ...

    def write(self, name: str, data: bytes) -> None:
        """Create or replace a file, atomically and durably."""
        ...


class Supply(Protocol):
    """A source of one dataset's chunks, such as a store, a cache or the local node."""

    def fetch(self, span: Span) -> bytes:
        """Return the bytes of a span, verified against its hash.

        Raises:
            DatasetChanged: the file was replaced or removed after registration. The message names it.
            DataAway: the data is temporarily unavailable. The caller decides how long to retry.
            InvalidDataset: the store refused the request.
        """
        ...
