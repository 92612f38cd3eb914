"""A file in a store as a stream, which reads ahead and waits for a store that is unavailable."""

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
    """The result of a request to a store, which is retried while the store is unavailable.

    Raises:
        DataAway: after ``AWAY_LIMIT_S``, or ``given_up`` is set.
    """
    ended = given_up or threading.Event()
    began_s, is_said = time.monotonic(), False

    def note(problem: str) -> None:
        nonlocal is_said
        if (tried_s := time.monotonic() - began_s) >= AWAY_LIMIT_S:
            raise DataAway(f"{problem} It was tried for {tried_s:.0f} s.") from None
        if not is_said:
            is_said = True
            _log.warning("Waiting for the store: %s", problem)

    return retried(ask, lambda: not ended.is_set(), note, ended.wait)


def read_range(
    store: DataStore,
    file: Listed,
    offset: int,
    length: int,
    given_up: threading.Event | None = None,
) -> bytes:
    """Bytes of a file. Raises ``DatasetChanged`` if it no longer has the size with which it was listed."""
    data, file_bytes = once_available(lambda: store.read(file.name, offset, length), given_up)
    if file_bytes != file.size_bytes or len(data) != min(length, file_bytes - offset):
        raise DatasetChanged(
            f"{file.name} changed while it was registered: it had {file.size_bytes:,} bytes, and now has "
            f"{file_bytes:,}. Register the files when nothing writes to them."
        )
    return data


class StoredFile(io.RawIOBase):
    """Holds the block that is being read and the one before, and fetches the next ones while it is read in order.

    Args:
        fetchers: threads that do nothing but wait for the store.
        given_up: ends all reading and waiting.
    """

    def __init__(
        self, store: DataStore, file: Listed, fetchers: Executor, given_up: threading.Event
    ) -> None:
        self._store, self._file = store, file
        self._fetchers, self._given_up = fetchers, given_up
        self._blocks: dict[int, Future[bytes]] = {}
        self._position, self._block = 0, -1
        self.reached_bytes = 0
        """How much has been read, for those who show progress."""
        self.failure: BaseException | None = None
        """What the store raised. A format's library may have made something else of it."""
        self.ahead_bytes = min(file.size_bytes, (1 + BLOCKS_AHEAD) * BLOCK_BYTES)
        """How much is fetched before anything is read."""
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
            one for one in self._blocks if not block - 1 <= one <= block + BLOCKS_AHEAD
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
