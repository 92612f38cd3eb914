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
        """All files at any depth, in any order, without those in or below a name that begins with a dot."""
        ...

    def read(self, name: str, offset: int, length: int) -> Range:
        """``length`` bytes, or fewer at the file's end."""
        ...

    def write(self, name: str, data: bytes) -> None:
        """Create or replace a file, atomically and durably."""
        ...


class Supply(Protocol):
    """Gives the chunks of one dataset, from wherever is nearest."""

    def fetch(self, span: Span) -> bytes:
        """The bytes that were registered, verified by their hash.

        Raises:
            DatasetChanged: the file was replaced or removed since; names it.
            DataAway: it is unavailable now. The caller decides how long to retry.
            InvalidDataset: the store refuses.
        """
        ...
