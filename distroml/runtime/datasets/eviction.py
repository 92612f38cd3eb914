"""What a cache of chunks holds, and which of them goes next. Pure.

A job reads each of its chunks once in an epoch, so the chunk that it has just finished with is the one that it needs last.
Dropping the least recently used one would drop what is needed first, and a cache a little smaller than the data would hit
hardly ever. So chunks go in this order:

1. those that no running job needs, the least recently used first;
2. those that one needs again, the most recently used first;
3. those in play, which other processes of the host, or the successor of a killed one, are about to ask for.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable

NOBODY = ""
"""The user of what is read for no job, and of what is found on the disk."""
MAX_ENTRIES = 1_000_000
"""Each takes a file, and some 300 bytes of memory."""
_Row = OrderedDict[bytes, str]
"""The last user by hash, in the order of use."""


class Ledger:
    """Not thread-safe, but ``in`` may be asked at any time."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._sizes: dict[bytes, int] = {}
        self._idle: _Row = OrderedDict()
        self._needed: _Row = OrderedDict()
        self._in_play: _Row = OrderedDict()
        self._in_play_bytes = self._in_play_limit_bytes = 0

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._sizes

    def __len__(self) -> int:
        return len(self._sizes)

    def used(self, digest: bytes, size_bytes: int, user: str) -> None:
        """A chunk was read or written."""
        if user == NOBODY and digest in self._sizes and digest not in self._idle:
            return
        self._unlist(digest)
        self.size_bytes += size_bytes - self._sizes.get(digest, 0)
        self._sizes[digest] = size_bytes
        if user == NOBODY:
            self._idle[digest] = user
            return
        self._in_play[digest] = user
        self._in_play_bytes += size_bytes
        while self._in_play_bytes > self._in_play_limit_bytes:
            oldest, its_user = next(iter(self._in_play.items()))
            self._unlist(oldest)
            self._needed[oldest] = its_user

    def forget(self, digest: bytes) -> None:
        self._unlist(digest)
        self.size_bytes -= self._sizes.pop(digest, 0)

    def make_room(self, size_bytes: int, budget_bytes: int) -> list[bytes]:
        """Forget as few chunks as it takes for so many more bytes to fit, and return them."""
        victims = []
        while self._sizes and (
            self.size_bytes + size_bytes > budget_bytes or len(self._sizes) >= MAX_ENTRIES
        ):
            victims.append(self._victim())
            self.forget(victims[-1])
        return victims

    def reconsider(self, is_needed: Callable[[bytes, str], bool], in_play_bytes: int) -> None:
        """Jobs have begun, ended or moved.

        Args:
            is_needed: of a chunk's hash and its last user.
        """
        self._in_play_limit_bytes = in_play_bytes
        for digest, user in _where(self._idle.items(), is_needed, True):
            del self._idle[digest]
            self._needed[digest] = user
            self._needed.move_to_end(digest, last=False)  # its turn in this epoch is yet to come
        for row in (self._needed, self._in_play):
            for digest, user in _where(row.items(), is_needed, False):
                self._unlist(digest)
                self._idle[digest] = user

    def _victim(self) -> bytes:
        if self._needed and not self._idle:
            return next(reversed(self._needed))
        return next(iter(self._idle or self._in_play))

    def _unlist(self, digest: bytes) -> None:
        self._idle.pop(digest, None)
        self._needed.pop(digest, None)
        if self._in_play.pop(digest, None) is not None:
            self._in_play_bytes -= self._sizes[digest]


def _where(
    entries: Iterable[tuple[bytes, str]], is_needed: Callable[[bytes, str], bool], answer: bool
) -> list[tuple[bytes, str]]:
    return [entry for entry in entries if is_needed(*entry) is answer]
