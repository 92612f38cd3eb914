"""Counts the bytes that a rank sends to other ranks, and their size before compression."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class _Ratio(threading.local):
    value = 1.0


class Traffic:
    """Thread-safe counters of the bytes that a rank sends in one generation, with and without compression."""

    def __init__(self) -> None:
        self.sent_bytes = 0
        self.uncompressed_bytes = 0
        self.shares_memory = False
        """Whether all ranks have been found to share memory, so that little goes over a network."""
        self._ratio = _Ratio()
        self._lock = threading.Lock()

    def add(self, size_bytes: int) -> None:
        """Count bytes that go to other ranks."""
        with self._lock:
            self.sent_bytes += size_bytes
            self.uncompressed_bytes += round(size_bytes * self._ratio.value)

    @contextmanager
    def compressed(self, ratio: float) -> Iterator[None]:
        """Count each byte that this thread sends in the block as ``ratio`` uncompressed bytes."""
        before, self._ratio.value = self._ratio.value, ratio
        try:
            yield
        finally:
            self._ratio.value = before

    @contextmanager
    def instead_of(self, size_bytes: int) -> Iterator[None]:
        """Count everything that this thread sends in the block as ``size_bytes`` uncompressed bytes in total."""
        with self._lock:
            self.uncompressed_bytes += size_bytes
        with self.compressed(0):
            yield
