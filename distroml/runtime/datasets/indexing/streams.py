"""Streams files from a store, with read-ahead and with retries while the store is unavailable."""

from __future__ import annotations

import io
import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any, Final, TypeVar

from distroml.errors import DataAway, DatasetChanged
from distroml.runtime.datasets.stores.interface import DataStore, Listed
from distroml.runtime.datasets.stores.retrying import AWAY_LIMIT_S, retried

BLOCK_BYTES = 2**22
BLOCKS_AHEAD = 3

_log: Final = logging.getLogger(__name__)

T = TypeVar("T")


def once_available(ask: Callable[[], T], given_up: threading.Event | None = None) -> T:
    """Call ``ask``, retrying while the store is unavailable, and return its result.

    Raises:
        DataAway: ``AWAY_LIMIT_S`` has passed, or ``given_up`` is set.
    """
    cancelled = given_up or threading.Event()
    started_s, has_warned = time.monotonic(), False

    def note(problem: str) -> None:
        nonlocal has_warned
        if (tried_s := time.monotonic() - started_s) >= AWAY_LIMIT_S:
            raise DataAway(f"{problem} It was tried for {tried_s:.0f} s.") from None
        if not has_warned:
            has_warned = True
            _log.warning("Waiting for the store: %s", problem)

    return retried(ask, lambda: not cancelled.is_set(), note, cancelled.wait)


def read_range(
    store: DataStore,
    file: Listed,
    offset: int,
    length: int,
    given_up: threading.Event | None = None,
) -> bytes:
    """Read a byte range of a file, with retries. Raise ``DatasetChanged`` if its size differs from the listing."""
    data, file_bytes = once_available(lambda: store.read(file.name, offset, length), given_up)
    if file_bytes != file.size_bytes or len(data) != min(length, file_bytes - offset):
        raise DatasetChanged(
            f"{file.name} changed while it was registered: it had {file.size_bytes:,} bytes, and now has "
            f"{file_bytes:,}. Register the files when nothing writes to them."
        )
    return data


class StoredFile(io.RawIOBase):
    """A seekable stream over a file in a store, which prefetches blocks during sequential reads.

    The current and the previous block stay in memory.

    Args:
        fetchers: a thread pool used only for requests to the store.
        given_up: an event that cancels all reads and retries.
    """

    def __init__(
        self, store: DataStore, file: Listed, fetchers: Executor, given_up: threading.Event
    ) -> None:
        self._store, self._file = store, file
        self._fetchers, self._given_up = fetchers, given_up
        self._blocks: dict[int, Future[bytes]] = {}
        self._position, self._block = 0, -1
        self.reached_bytes = 0
        """The number of bytes read so far, for progress reports."""
        self.failure: BaseException | None = None
        """The store's original exception, which a format's library may have wrapped or replaced."""
        self.ahead_bytes = min(file.size_bytes, (1 + BLOCKS_AHEAD) * BLOCK_BYTES)
        """The number of bytes prefetched before the first read."""
        self._move_to(0)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        position = offset + (0, self._position, self._file.size_bytes)[whence]
        if position < 0:
            raise OSError(f"{self._file.name} has no bytes before its first")
        self._position = position
        return position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._file.size_bytes:
            return 0
        block, offset = divmod(self._position, BLOCK_BYTES)
        if block != self._block:
            self._move_to(block)
        try:
            data = memoryview(self._blocks[block].result())[offset : offset + len(buffer)]
        except Exception as error:
            self.failure = error
            raise
        buffer[: len(data)] = data
        self._position += len(data)
        self.reached_bytes = min(self.reached_bytes + len(data), self._file.size_bytes)
        return len(data)

    def _move_to(self, block: int) -> None:
        last = block + (BLOCKS_AHEAD if block == self._block + 1 else 0)
        for unwanted in [
            number for number in self._blocks if not block - 1 <= number <= block + BLOCKS_AHEAD
        ]:
            self._blocks.pop(unwanted).cancel()
        for wanted in range(block, last + 1):
            offset = wanted * BLOCK_BYTES
            if wanted not in self._blocks and offset < self._file.size_bytes:
                length = min(BLOCK_BYTES, self._file.size_bytes - offset)
                self._blocks[wanted] = self._fetchers.submit(
                    read_range, self._store, self._file, offset, length, self._given_up
                )
        self._block = block

    def close(self) -> None:
        while self._blocks:
            self._blocks.popitem()[1].cancel()
        super().close()
