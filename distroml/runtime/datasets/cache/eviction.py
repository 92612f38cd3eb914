"""What a cache of chunks holds, and which of them goes next. Pure.

A job reads each of its chunks once in an epoch, so the chunk that it has just finished with is the one that it needs last.
Dropping the least recently used one would drop what is needed first, and a cache a little smaller than the data would hit
hardly ever. So chunks go in this order:

1. those that no running job needs, the least recently used first;
2. those that one needs again, the most recently used first;
3. the working set, which other processes of the host, or the successor of a killed one, are about to ask for.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

from distroml.runtime.datasets.cache.by_hash import ByHash, Row

NOBODY = ""
"""The user of what is read for no job, and of what is found on the disk."""
MAX_ENTRIES = 1_000_000
"""Each takes a file, and some 300 bytes of memory."""


class Ledger:
    """Not thread-safe, but ``in`` may be asked at any time."""

    def __init__(self) -> None:
        self.size_bytes = self._count = 0
        self._sizes = ByHash[int]()
        self._idle, self._needed, self._working_set = Row(), Row(), Row()
        """Each with the last user of its chunks, in the order of use."""
        self._working_set_bytes = self._working_set_limit_bytes = 0

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._sizes

    def __len__(self) -> int:
        return self._count

    def used(self, digest: bytes, size_bytes: int, user: str) -> None:
        """A chunk was read or written."""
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
            oldest, its_user = self._working_set.first()
            self._unlist(oldest)
            self._needed.append(oldest, its_user)

    def remove(self, digest: bytes) -> None:
        if digest in self._sizes:
            self._unlist(digest)
            self.size_bytes -= self._sizes.part(digest).pop(digest)
            self._count -= 1

    def evict_for(self, size_bytes: int, budget_bytes: int) -> list[bytes]:
        """Evict as few chunks as it takes for so many more bytes to fit, and return them."""
        victims = []
        while self._count and (
            self.size_bytes + size_bytes > budget_bytes or self._count >= MAX_ENTRIES
        ):
            victims.append(self._victim())
            self.remove(victims[-1])
        return victims

    def reconsider(self, is_needed: Callable[[bytes, str], bool], working_set_bytes: int) -> None:
        """Jobs have begun, ended or moved.

        Args:
            is_needed: of a chunk's hash and its last user.
        """
        self._working_set_limit_bytes = working_set_bytes
        for page in self._idle.pages():
            needed = [entry for entry in page if is_needed(*entry)]
            for digest, _ in needed:
                self._idle.remove(digest)
            self._needed.prepend(needed)  # their turn in this epoch is yet to come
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
