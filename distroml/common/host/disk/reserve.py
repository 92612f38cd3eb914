"""Disk space that is allocated in advance, so that its owner can write when others have filled the rest."""

from __future__ import annotations

import contextlib
import errno
import io
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from distroml.common.host.isolation import system_calls

FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
BASE_BYTES: Final = 8 * 2**20
"""Space reserved for appends while the disk is full, enough for many thousands of log entries."""
COPIES: Final = 2
"""Additional reserved space, as a multiple of the size of the owner's files.

A file is replaced by first writing a new and possibly larger one.
"""
MAX_PARTS: Final = 4
"""The reserve takes at most ``1 / MAX_PARTS`` of the file system."""
STEP_BYTES: Final = 128 * 1024
"""Extra space released with each write, for file system metadata and for jobs that write at the same moment."""
SPARE_FILES: Final = 64
LEFT_INODES: Final = 8
"""The number of inodes left free for the sockets that a node creates at startup."""
_FALLOC_FL_KEEP_SIZE: Final = 1

_T = TypeVar("_T")


class Reserve:
    """Preallocated disk space and inodes that the owner of a directory can use when the disk is full.

    The subdirectory ``reserve`` holds one large file for blocks and several empty files for inodes. Their contents are
    irrelevant, so any state left by a crash or by concurrent threads is valid. All methods block.
    """

    def __init__(self, owner: Path) -> None:
        self._owner = owner
        self._directory = owner / "reserve"
        self._bytes = self._directory / "bytes"
        self.is_low = False
        """Whether the disk is full and half of the reserve is gone, as of the last ``refill``."""

    def refill(self) -> None:
        """Replenish the reserve as far as free space allows. Do nothing if the owner's directory does not exist yet."""
        with contextlib.suppress(OSError):  # the next call tries again
            self._directory.mkdir(mode=0o700, exist_ok=True)
            self._refill_bytes()
        with contextlib.suppress(OSError):
            missing = {str(n) for n in range(SPARE_FILES)} - set(os.listdir(self._directory))
            for name in sorted(missing)[: max(0, self._inodes_to_spare())]:
                (self._directory / name).touch(0o600)

    def spend(self, action: Callable[[], _T]) -> _T:
        """Call ``action``, releasing reserved space and retrying for as long as it fails on a full disk."""
        while True:
            try:
                return action()
            except OSError as error:
                if not self.release(error):
                    raise

    def release(self, error: OSError, needed_bytes: int = 0, to: int | None = None) -> bool:
        """Release reserved space if ``error`` reports a full disk, and return whether a retry may succeed.

        Args:
            to: descriptor of a file that is about to grow by ``needed_bytes``. The space is allocated to it
                immediately, because a job that keeps retrying its own writes would otherwise take it first.
        """
        if error.errno not in FULL:
            return False
        try:
            with self._bytes.open("r+b", buffering=0) as file:
                held_bytes = file.seek(0, os.SEEK_END)
                end = 0 if to is None else os.fstat(to).st_size
                file.truncate(max(0, held_bytes - needed_bytes - STEP_BYTES))
                os.fsync(file.fileno())  # blocks are free once the file system has committed that
                if to is not None and sys.platform == "linux":
                    _allocate_ahead(to, end, needed_bytes + STEP_BYTES // 2)
        except OSError:
            return False
        return held_bytes > 0

    def create(self, path: Path, opening: Callable[[], _T]) -> _T:
        """Call ``opening`` to open or create ``path``. If the disk is full, rename a spare file to ``path`` and retry."""
        try:
            return opening()
        except OSError as error:
            if error.errno not in FULL:
                raise
        if not path.exists() and (spares := self._spares()):
            self.spend(partial(spares[0].rename, path))
        return self.spend(opening)

    def leave_inodes(self) -> None:
        """Delete spare files until ``LEFT_INODES`` inodes are free or no spare file is left."""
        with contextlib.suppress(OSError):
            for spare in self._spares()[: max(0, -self._inodes_to_spare())]:
                spare.unlink()

    def _refill_bytes(self) -> None:
        with os.scandir(self._owner) as entries:
            owned_bytes = sum(entry.stat().st_size for entry in entries if entry.is_file())
        space = os.statvfs(self._directory)
        most_bytes = space.f_blocks * space.f_frsize // MAX_PARTS
        wanted_bytes = min(BASE_BYTES + COPIES * owned_bytes, most_bytes)
        with self._bytes.open("ab", buffering=0) as file:
            held_bytes = file.tell()
            size_bytes = min(wanted_bytes, held_bytes + space.f_bavail * space.f_frsize)
            self.is_low = size_bytes < wanted_bytes // 2
            if held_bytes > wanted_bytes + BASE_BYTES:
                file.truncate(wanted_bytes)
            elif size_bytes >= held_bytes + STEP_BYTES:
                _grow(file, size_bytes)

    def _spares(self) -> list[Path]:
        return list(self._directory.glob("[0-9]*"))

    def _inodes_to_spare(self) -> int:
        space = os.statvfs(self._directory)
        return space.f_favail - LEFT_INODES if space.f_files else SPARE_FILES


def _grow(file: io.FileIO, size_bytes: int) -> None:
    """Extend a file that is open for appending to ``size_bytes``, allocating real blocks."""
    if sys.platform == "linux":
        os.posix_fallocate(file.fileno(), 0, size_bytes)
    else:
        while (missing_bytes := size_bytes - file.tell()) > 0:
            file.write(bytes(min(missing_bytes, STEP_BYTES)))


def _allocate_ahead(descriptor: int, offset: int, length: int) -> None:
    """Allocate blocks beyond a file's end without changing its size."""
    with contextlib.suppress(OSError):  # not every file system can; the write itself will fail
        system_calls.call("fallocate", descriptor, _FALLOC_FL_KEEP_SIZE, offset, length)
