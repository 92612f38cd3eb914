"""Holds decompressed chunks in memory up to a reader's budget, and spills the rest to temporary files.

The sample order determines the working set from the chunks' stored sizes and cannot change, so spilling is the only way
to bound memory. The files are unlinked, and disappear with their last chunk or with the process.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import tempfile
import threading
import warnings
import weakref
from collections.abc import Callable
from typing import Final, Protocol

from distroml.runtime.datasets.spooling import WRITE_BYTES

SEGMENT_BYTES = 256 * 1024**2
"""The size of a temporary file. Chunks share files, so that thousands of them need few descriptors."""
LARGE_BYTES = 16 * 1024**2
LARGE_PARTS = 4
"""The divisor of the budget that applies to large chunks, which leaves room to decompress the next ones."""
MAPPED_BYTES = 64 * 1024**2
"""The growth in resident file pages after which mapped pages are released to the kernel's page cache."""

_ALIGNMENT: Final = 64

Write = Callable[[bytes], None]


class Sliced(Protocol):
    """Sliceable bytes, in memory or in a temporary file."""

    def __getitem__(self, part: slice, /) -> bytes: ...


class _Segment:
    def __init__(self, size_bytes: int) -> None:
        self.descriptor, path = tempfile.mkstemp(prefix="distroml-")
        weakref.finalize(self, os.close, self.descriptor).atexit = False  # threads may still write
        os.unlink(path)
        os.ftruncate(self.descriptor, size_bytes)
        self.mapped = mmap.mmap(self.descriptor, size_bytes, access=mmap.ACCESS_READ)
        self.used_bytes = 0


class Spilled:
    """A region of a temporary file."""

    def __init__(self, segment: _Segment, offset: int, size_bytes: int) -> None:
        self._segment, self._offset, self._size_bytes = segment, offset, size_bytes
        self._written_bytes = 0

    def write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            count = os.pwrite(
                self._segment.descriptor, rest[:WRITE_BYTES], self._offset + self._written_bytes
            )
            self._written_bytes += count
            rest = rest[count:]

    def __getitem__(self, part: slice, /) -> bytes:
        begin, end, _ = part.indices(self._size_bytes)
        return os.pread(self._segment.descriptor, max(0, end - begin), self._offset + begin)

    def part(self, offset: int, size_bytes: int) -> Spilled | None:
        """Return a subregion, or None if the range is not within this region."""
        is_within = 0 <= offset <= self._size_bytes - size_bytes
        return Spilled(self._segment, self._offset + offset, size_bytes) if is_within else None

    def mapped(self) -> memoryview:
        return memoryview(self._segment.mapped)[self._offset : self._offset + self._size_bytes]


class Budget:
    """One reader's memory budget for decompressed chunks. Thread-safe, but not fork-safe."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._lock = threading.Lock()
        self._taken: dict[int, int] = {}
        """The memory in bytes reserved for each chunk, by the ``id`` of its ``Keeper``."""
        self._segment: _Segment | None = None
        self._maps: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()
        self._trimmed_bytes = 0
        self._has_disk = True

    def keeper(self) -> Keeper:
        keeper = Keeper(self)
        self._taken[id(keeper)] = 0
        weakref.finalize(keeper, self._taken.pop, id(keeper))
        return keeper

    def take(self, keeper: Keeper, size_bytes: int, *, is_large: bool) -> bool:
        """Try to reserve memory for as long as ``keeper`` lives, and return whether that succeeded."""
        limit_bytes = self._limit_bytes // (LARGE_PARTS if is_large else 1)
        with self._lock:
            if self._has_disk and sum(self._taken.copy().values()) + size_bytes > limit_bytes:
                return False
            self._taken[id(keeper)] += size_bytes
            return True

    def spill(self, size_bytes: int, fill: Callable[[Write], None]) -> Spilled | None:
        """Let ``fill`` write to a new region of a temporary file, and return the region.

        If writing fails, warn, stop enforcing the budget and return None, since memory may still suffice.
        """
        try:
            spilled = self._reserved(size_bytes)
            fill(spilled.write)
        except OSError as error:
            self._has_disk = False
            warnings.warn(
                f"Unpacked chunks cannot be written to a temporary file ({error.strerror}), so they stay in memory, beyond "
                f"the budget of {self._limit_bytes:,} bytes. Set TMPDIR to a directory with free space.",
                stacklevel=1,
            )
            return None
        return spilled

    def trim(self) -> None:
        """Release mapped pages if too many have become resident. Call this periodically, such as between batches."""
        if self._segment and _file_pages_bytes() > self._trimmed_bytes + MAPPED_BYTES:
            with self._lock:
                for mapped in self._maps:
                    mapped.madvise(mmap.MADV_DONTNEED)
            self._trimmed_bytes = _file_pages_bytes()

    def _reserved(self, size_bytes: int) -> Spilled:
        with self._lock:
            segment = self._segment
            if segment is None or segment.used_bytes + size_bytes > len(segment.mapped):
                segment = self._segment = _Segment(max(SEGMENT_BYTES, size_bytes))
                self._maps.add(segment.mapped)
            offset = segment.used_bytes
            segment.used_bytes += size_bytes + -size_bytes % _ALIGNMENT
        return Spilled(segment, offset, size_bytes)


class Keeper:
    """Stores one chunk's decompressed data in memory or spills it. Without a budget, nothing is spilled."""

    def __init__(self, budget: Budget | None = None) -> None:
        self._budget = budget
        self.unpacked_bytes = 0
        """The decompressed size of the chunk's file if it is compressed as a whole, and otherwise 0."""

    def stays(self, size_bytes: int) -> bool:
        """Try to reserve ``size_bytes`` of the budget, and return whether the data may stay in memory."""
        is_large = max(size_bytes, self.unpacked_bytes) > LARGE_BYTES
        return self._budget is None or self._budget.take(self, size_bytes, is_large=is_large)

    def spill(self, size_bytes: int, fill: Callable[[Write], None]) -> Spilled | None:
        return self._budget.spill(size_bytes, fill) if self._budget else None

    def kept(self, data: bytes) -> Sliced:
        """Return ``data``, or a spilled copy if it exceeds the budget.

        Data from uncompressed files is never spilled, because the sample order already accounts for its size.
        """
        if not self.unpacked_bytes or self.stays(len(data)):
            return data
        return self.spill(len(data), lambda write: write(data)) or data

    def mapped(self, data: bytes) -> bytes | memoryview:
        """Return ``data``, or a memory-mapped copy if it exceeds the budget, for formats that need a buffer."""
        return stored.mapped() if isinstance(stored := self.kept(data), Spilled) else data


def _file_pages_bytes() -> int:
    """Return the size of this process's resident file-backed pages, or 0 if the system does not report it."""
    with contextlib.suppress(OSError), open("/proc/self/statm", "rb") as file:
        return int(file.read().split()[2]) * mmap.PAGESIZE
    return 0
