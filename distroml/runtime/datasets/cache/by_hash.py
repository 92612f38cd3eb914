"""Maps keyed by hash, split into small dicts so that no operation holds the GIL for long.

Resizing, freeing or garbage-collecting a dict is a single call during which no other thread runs. With a million
entries, that would stall the node's event loop past the election timeout. The garbage collector skips plain dicts of
bytes, numbers and strings.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Generic, TypeVar

PARTS = 256
PAGE_ENTRIES = 1024

_V = TypeVar("_V", int, None)
Entry = tuple[bytes, str]


class ByHash(Generic[_V]):
    """An unordered map keyed by hash and sharded over ``PARTS`` dicts."""

    def __init__(self) -> None:
        self._parts: list[dict[bytes, _V]] = [{} for _ in range(PARTS)]

    def part(self, digest: bytes) -> dict[bytes, _V]:
        """Return the dict that holds, or would hold, ``digest``."""
        return self._parts[hash(digest) % PARTS]

    def __contains__(self, digest: bytes) -> bool:
        return digest in self.part(digest)

    def clear(self) -> None:
        for part in self._parts:
            part.clear()


class OrderedHashMap:
    """An ordered map from hashes to strings, stored in pages of at most ``PAGE_ENTRIES`` entries."""

    def __init__(self) -> None:
        self._pages: OrderedDict[int, dict[bytes, str]] = OrderedDict()
        """The pages by page number. No page is empty."""
        self._page_of = ByHash[int]()
        self._pages_made = 0

    def __bool__(self) -> bool:
        return bool(self._pages)

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._page_of

    def first(self) -> Entry:
        return next(iter(next(iter(self._pages.values())).items()))

    def last(self) -> Entry:
        return next(reversed(next(reversed(self._pages.values())).items()))

    def pages(self) -> Iterator[list[Entry]]:
        """Yield all entries in order, one page at a time. The caller may remove entries that were already yielded."""
        return (list(self._pages[number].items()) for number in list(self._pages))

    def append(self, digest: bytes, text: str) -> None:
        """Add an entry at the end. The hash must not be present yet."""
        number = next(reversed(self._pages), None)
        if number is None or len(self._pages[number]) >= PAGE_ENTRIES:
            number = self._new_page()
        self._put(number, digest, text)

    def prepend(self, entries: Sequence[Entry]) -> None:
        """Insert at most one page of new entries at the front, in reverse order like ``deque.extendleft``."""
        if entries:
            number = self._new_page()
            self._pages.move_to_end(number, last=False)
            for digest, text in reversed(entries):
                self._put(number, digest, text)

    def remove(self, digest: bytes) -> bool:
        """Remove a hash and return whether it was present."""
        if (number := self._page_of.part(digest).pop(digest, None)) is None:
            return False
        page = self._pages[number]
        del page[digest]
        if not page:
            del self._pages[number]
        elif len(page) == PAGE_ENTRIES // 8:  # a dict keeps the memory of removed entries
            self._pages[number] = dict(page.items())
        return True

    def _new_page(self) -> int:
        self._pages_made += 1
        self._pages[self._pages_made] = {}
        return self._pages_made

    def _put(self, number: int, digest: bytes, text: str) -> None:
        self._pages[number][digest] = text
        self._page_of.part(digest)[digest] = number
