"""Reading from a store that may be slow or unavailable. The worker is notified of each wait, so that none is taken for a hang."""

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
    """A store whose calls wait while it is unavailable."""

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
    """``map``, with the next spans already in flight."""
    under_way: deque[tuple[int, Future[_T]]] = deque()
    threads = ThreadPoolExecutor(AHEAD_SPANS, "ahead")
    try:
        for span in spans:
            while under_way and (
                len(under_way) >= AHEAD_SPANS
                or span.length + sum(length for length, _ in under_way) > AHEAD_BYTES
            ):
                yield under_way.popleft()[1].result()
            under_way.append((span.length, threads.submit(fetch, span)))
        while under_way:
            yield under_way.popleft()[1].result()
    finally:
        threads.shutdown(wait=False, cancel_futures=True)
