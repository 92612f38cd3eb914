"""Regrouping of out-of-order writes into the parts of a multipart upload, without copying. Does no I/O."""

from __future__ import annotations

import threading

from distroml.runtime.storage.stores.interface import Buffer

PART_BYTES = 16 * 1024 * 1024
MAX_PARTS = 10_000
"""S3's limit on the number of parts per object."""
_MIB = 1024 * 1024


def part_size(size_bytes: int) -> int:
    """Return the part size for a file: 16 MiB, or more if that would exceed ``MAX_PARTS``."""
    return max(PART_BYTES, -(-size_bytes // MAX_PARTS // _MIB) * _MIB)


class Parts:
    """A thread-safe buffer that holds written byte ranges until they complete a part of a multipart upload.

    The bytes are not copied, so they must not change until their part has been sent.
    """

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes, self.part_bytes = size_bytes, part_size(size_bytes)
        self._lock = threading.Lock()
        self._waiting: dict[int, list[tuple[int, memoryview]]] = {}
        self._complete: set[int] = set()
        self._missing_bytes = size_bytes

    @property
    def missing_bytes(self) -> int:
        """The number of bytes of the file that have not been added yet."""
        return self._missing_bytes

    def add(self, offset: int, data: Buffer) -> list[tuple[int, list[memoryview]]]:
        """Add ``data`` at ``offset``; return the 1-based number and the buffers of each part that it completes.

        Raises:
            ValueError: ``data`` lies outside the file, or writes overlap. An overlap may be detected only once its part
                is full.
        """
        view, end = memoryview(data).cast("B"), offset + memoryview(data).nbytes
        if offset < 0 or end > self.size_bytes:
            raise ValueError(f"bytes {offset} to {end} of a file of {self.size_bytes}")
        completed = []
        with self._lock:
            while view:
                number = offset // self.part_bytes
                piece = view[: (number + 1) * self.part_bytes - offset]
                if (part := self._take(number, offset, piece)) is not None:
                    completed.append((number + 1, part))
                offset, view = offset + len(piece), view[len(piece) :]
        return completed

    def _take(self, number: int, offset: int, piece: memoryview) -> list[memoryview] | None:
        """Add a byte range to part ``number`` (0-based); return the part's buffers if it is now complete."""
        if number in self._complete:
            raise ValueError(f"bytes at {offset} were written twice")
        pieces = self._waiting.setdefault(number, [])
        pieces.append((offset, piece))
        self._missing_bytes -= len(piece)
        if sum(len(view) for _, view in pieces) < self._length(number):
            return None
        self._complete.add(number)
        return _in_order(self._waiting.pop(number), number * self.part_bytes)

    def _length(self, number: int) -> int:
        return min(self.part_bytes, self.size_bytes - number * self.part_bytes)


def _in_order(pieces: list[tuple[int, memoryview]], at: int) -> list[memoryview]:
    ordered = sorted(pieces, key=lambda piece: piece[0])
    for offset, piece in ordered:
        if offset != at:
            raise ValueError(f"bytes at {min(offset, at)} were written twice")
        at += len(piece)
    return [piece for _, piece in ordered]
