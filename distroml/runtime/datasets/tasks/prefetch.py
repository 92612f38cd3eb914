"""Retries and read-ahead for slow stores. Waits are reported to the worker so that they do not count as hangs."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

from distroml.errors import DataAway
from distroml.runtime.datasets.index import Span
from distroml.runtime.datasets.reading.waits import with_retries
from distroml.runtime.datasets.stores.interface import DataStore, Listed, Range
from distroml.spec.store_urls import is_on_disk

AHEAD_SPANS, AHEAD_BYTES = 16, 64 * 2**20

_T = TypeVar("_T")


class RetryingStore:
    """A store wrapper that retries calls while the store is unavailable."""

    def __init__(self, store: DataStore) -> None:
        self._store, self.url = store, store.url

    def list(self) -> Iterator[Listed]:
        what = f"the list of files in {self.url}"
        return iter(with_retries(lambda: tuple(self._store.list()), what=what))

    def read(self, name: str, offset: int, length: int) -> Range:
        if is_on_disk(self.url):  # a thread that watches costs more than reading a small file
            with contextlib.suppress(DataAway):
                return self._store.read(name, offset, length)
        return with_retries(lambda: self._store.read(name, offset, length), what=repr(name))

    def write(self, name: str, data: bytes) -> None:
        with_retries(lambda: self._store.write(name, data), what=f"the store to accept {name!r}")


def ahead(fetch: Callable[[Span], _T], spans: Iterable[Span]) -> Iterator[_T]:
    """Yield ``fetch(span)`` for each span in order, prefetching later spans in threads."""
    in_flight: deque[tuple[int, Future[_T]]] = deque()
    threads = ThreadPoolExecutor(AHEAD_SPANS, "ahead")
    try:
        for span in spans:
            while in_flight and (
                len(in_flight) >= AHEAD_SPANS
                or span.length + sum(length for length, _ in in_flight) > AHEAD_BYTES
            ):
                yield in_flight.popleft()[1].result()
            in_flight.append((span.length, threads.submit(fetch, span)))
        while in_flight:
            yield in_flight.popleft()[1].result()
    finally:
        threads.shutdown(wait=False, cancel_futures=True)
