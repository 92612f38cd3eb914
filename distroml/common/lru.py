"""Dictionaries bounded by number of entries or by size in bytes."""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic, TypeVar

_K = TypeVar("_K")
_V = TypeVar("_V")


def trim(entries: dict[_K, _V], limit: int) -> None:
    """Evict the entries that were inserted first, until at most ``limit`` are left."""
    while len(entries) > limit:
        del entries[next(iter(entries))]


def put_newest(entries: dict[_K, _V], key: _K, value: _V, limit: int) -> None:
    """Insert or move an entry to the end of the eviction order, then trim to ``limit`` entries."""
    entries.pop(key, None)
    entries[key] = value
    trim(entries, limit)


class Recent(Generic[_K, _V]):
    """An LRU cache bounded by size in bytes. It always retains the newest value, and is not thread-safe."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes, self._size_bytes = limit_bytes, 0
        self._kept: OrderedDict[_K, tuple[_V, int]] = OrderedDict()

    def get(self, key: _K) -> _V | None:
        if key not in self._kept:
            return None
        self._kept.move_to_end(key)
        return self._kept[key][0]

    def pop(self, key: _K) -> _V | None:
        if key not in self._kept:
            return None
        value, size_bytes = self._kept.pop(key)
        self._size_bytes -= size_bytes
        return value

    def put(self, key: _K, value: _V, size_bytes: int) -> None:
        self.pop(key)
        self._kept[key] = value, size_bytes
        self._size_bytes += size_bytes
        while self._size_bytes > self._limit_bytes and len(self._kept) > 1:
            self.pop(next(iter(self._kept)))
