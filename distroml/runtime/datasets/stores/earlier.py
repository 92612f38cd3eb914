"""A view of a store that hides the files and appended bytes added since an earlier listing."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from distroml.runtime.datasets.stores.interface import DataStore, Listed, Range


class EarlierStore:
    """A view of a store with only the files in ``sizes``, truncated to those sizes. Readers must verify the bytes."""

    def __init__(self, store: DataStore, sizes: Mapping[str, int]) -> None:
        self.url, self._store, self._sizes = store.url, store, sizes

    def list(self) -> Iterator[Listed]:
        return (Listed(name, size_bytes) for name, size_bytes in self._sizes.items())

    def read(self, name: str, offset: int, length: int) -> Range:
        data, file_bytes = self._store.read(name, offset, length)
        file_bytes = min(file_bytes, self._sizes[name])
        return Range(data[: max(0, file_bytes - offset)], file_bytes)

    def write(self, name: str, data: bytes) -> None:
        self._store.write(name, data)
