"""Fetches a remote chunk from the nearest source: this node's cache, a peer's cache, or the bucket."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from typing import TYPE_CHECKING

from distroml.common.single_flight import SingleFlight
from distroml.consensus.state import ClusterState
from distroml.errors import DataAway, DatasetChanged, InvalidDataset
from distroml.runtime.datasets.cache.disk_cache import DiskCache
from distroml.runtime.datasets.cache.server.keys import key_of, scope_of
from distroml.runtime.datasets.cache.server.needs import CachePrioritizer
from distroml.runtime.datasets.cache.server.peers.fetching import Peers
from distroml.runtime.datasets.cache.server.waiting import NodeLoop
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.interface import DataStore
from distroml.runtime.datasets.stores.opening import open_store
from distroml.spec.store_urls import StoreSettings, StoreUrl, data_url

if TYPE_CHECKING:
    from distroml.runtime.datasets.index import Span

MAX_OPENED = 256
"""The maximum number of cached store objects. They own no connections, so they need no closing."""


class Sources:
    """Reads chunks from the local cache, a peer or the bucket. Methods block and are thread-safe."""

    def __init__(
        self,
        cache: DiskCache,
        peers: Peers,
        needs: CachePrioritizer,
        loop: NodeLoop,
        settings: StoreSettings,
        state: Callable[[], ClusterState],
    ) -> None:
        self._state = state
        self._cache, self._peers, self._needs, self._loop = cache, peers, needs, loop
        self._opened = lru_cache(MAX_OPENED)(partial(open_store, settings=settings))
        self._flights = SingleFlight()
        self._lock = threading.Lock()
        self.bytes_by_source = {"cache": 0, "peer": 0, "store": 0}
        self.errors = {"away": 0, "changed": 0, "refused": 0}

    def store(self, place: StoreUrl) -> DataStore:
        return self._opened(data_url(place))

    def fetch(self, url: str, span: Span, user: str) -> bytes:
        """Return a verified chunk from the local cache, a peer or the bucket, raising the errors of ``Supply.fetch``.

        ``user`` identifies the reading job for eviction. Concurrent requests for a chunk share one fetch, and all but
        the first count as cache hits.
        """
        source, key = "cache", key_of(span.hash, scope_of(self._state(), url))

        def nearest() -> bytes:
            nonlocal source
            if (data := self._cache.get(key, user, span.hash)) is None:
                data, source = self._fetch_uncached(url, span, key, user)
            return data

        # The key includes the URL so that an error in one bucket does not reach the readers of another.
        data = self._flights.share((url, span.hash), nearest)
        self._count(self.bytes_by_source, source, len(data))
        return data

    @contextmanager
    def counting_errors(self) -> Iterator[None]:
        try:
            yield
        except DataAway:
            self._count(self.errors, "away")
            raise
        except InvalidDataset as error:
            self._count(self.errors, "changed" if isinstance(error, DatasetChanged) else "refused")
            raise

    def _fetch_uncached(self, url: str, span: Span, key: bytes, user: str) -> tuple[bytes, str]:
        data, source = None, "peer"
        try:
            if self._peers.is_possible:
                data = self._loop.run(partial(self._peers.find, key, span.length, span.hash))
            if data is None:
                with self.counting_errors():
                    data, source = DirectSupply(self._opened(url)).fetch(span), "store"
            self._needs.refresh()
            self._cache.put(key, data, user)
        finally:
            self._peers.finished(key)
        return data, source

    def _count(self, counts: dict[str, int], key: str, amount: int = 1) -> None:
        with self._lock:
            counts[key] += amount
