"""The eviction policy of the chunk cache. No I/O.

A job reads each chunk once per epoch, so the chunk it has just finished is the one it needs last. LRU would evict the
chunk needed soonest, and a cache slightly smaller than the data would almost never hit. Chunks are therefore evicted in
this order:

1. Chunks that no running job needs, least recently used first.
2. Chunks that a job will need again, most recently used first.
3. The working set, which other processes on the host, or the replacement of a killed process, are about to request.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

from distroml.runtime.datasets.cache.by_hash import ByHash, OrderedHashMap

NOBODY = ""
"""The reader id recorded for chunks that are read outside any job or discovered on disk."""
MAX_ENTRIES = 1_000_000
"""The maximum number of cached chunks. Each takes a file and about 300 bytes of memory."""


class EvictionPolicy:
    """The sizes and eviction order of all cached chunks. Not thread-safe, except for ``in``."""

    def __init__(self) -> None:
        self.size_bytes = self._count = 0
        self._sizes = ByHash[int]()
        self._idle, self._needed, self._working_set = (
            OrderedHashMap(),
            OrderedHashMap(),
            OrderedHashMap(),
        )
        """The three eviction queues. Each maps chunk hashes to their last reader's id, in order of use."""
        self._working_set_bytes = self._working_set_limit_bytes = 0

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._sizes

    def __len__(self) -> int:
        return self._count

    def used(self, digest: bytes, size_bytes: int, user: str) -> None:
        """Record that a chunk was read or written by ``user``, which identifies a reader such as a job."""
        if user == NOBODY and digest in self._sizes and digest not in self._idle:
            return
        self._unlist(digest)
        sizes = self._sizes.part(digest)
        self._count += digest not in sizes
        self.size_bytes += size_bytes - sizes.get(digest, 0)
        sizes[digest] = size_bytes
        if user == NOBODY:
            self._idle.append(digest, user)
            return
        self._working_set.append(digest, user)
        self._working_set_bytes += size_bytes
        while self._working_set_bytes > self._working_set_limit_bytes:
            oldest, last_user = self._working_set.first()
            self._unlist(oldest)
            self._needed.append(oldest, last_user)

    def remove(self, digest: bytes) -> None:
        if digest in self._sizes:
            self._unlist(digest)
            self.size_bytes -= self._sizes.part(digest).pop(digest)
            self._count -= 1

    def evict_for(self, size_bytes: int, budget_bytes: int) -> list[bytes]:
        """Evict just enough chunks for another ``size_bytes`` to fit in the budget, and return their hashes."""
        victims = []
        while self._count and (
            self.size_bytes + size_bytes > budget_bytes or self._count >= MAX_ENTRIES
        ):
            victims.append(self._victim())
            self.remove(victims[-1])
        return victims

    def reconsider(self, is_needed: Callable[[bytes, str], bool], working_set_bytes: int) -> None:
        """Reclassify chunks as needed or idle after jobs have started, finished or moved.

        Args:
            is_needed: called with a chunk's hash and the id of its last reader.
            working_set_bytes: the total size of the most recently used chunks that are evicted last.
        """
        self._working_set_limit_bytes = working_set_bytes
        for page in self._idle.pages():
            needed = [entry for entry in page if is_needed(*entry)]
            for digest, _ in needed:
                self._idle.remove(digest)
            self._needed.prepend(needed)  # evicted late, since this epoch has yet to read them
        for page in chain(self._needed.pages(), self._working_set.pages()):
            for digest, user in page:
                if not is_needed(digest, user):
                    self._unlist(digest)
                    self._idle.append(digest, user)

    def _victim(self) -> bytes:
        if self._needed and not self._idle:
            return self._needed.last()[0]
        return (self._idle or self._working_set).first()[0]

    def _unlist(self, digest: bytes) -> None:
        if (size_bytes := self._sizes.part(digest).get(digest)) is None:
            return
        if self._working_set.remove(digest):
            self._working_set_bytes -= size_bytes
        elif not self._idle.remove(digest):
            self._needed.remove(digest)
