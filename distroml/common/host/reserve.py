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
"""For what is appended while the disk is full: many thousand entries."""
COPIES: Final = 2
"""The owner's files are replaced by writing new ones beside them, which may be larger."""
MAX_PARTS: Final = 4
"""Of a small file system the reserve takes one such part at most."""
STEP_BYTES: Final = 128 * 1024
"""Released beyond what a write needs: for the file system's own records, and for a job that writes in that instant."""
SPARE_FILES: Final = 64
LEFT_INODES: Final = 8
"""Left free for the sockets that a node makes when it starts."""
_FALLOC_FL_KEEP_SIZE: Final = 1

_T = TypeVar("_T")


class Reserve:
    """One allocated file for bytes and some empty ones for inodes, in ``reserve`` of the owner's directory.

    Their contents mean nothing, so any state that a crash or two threads leave is valid. All calls block.
    """

    def __init__(self, owner: Path) -> None:
        self._owner = owner
        self._directory = owner / "reserve"
        self._bytes = self._directory / "bytes"
        self.is_low = False
        """Whether the disk is full and half of the reserve is gone, as of the last ``refill``."""

    def refill(self) -> None:
        """Allocate what is missing, as far as it is free. Does nothing until the owner's directory exists."""
        with contextlib.suppress(OSError):  # the next call tries again
            self._directory.mkdir(mode=0o700, exist_ok=True)
            self._refill_bytes()
        with contextlib.suppress(OSError):
            missing = {str(n) for n in range(SPARE_FILES)} - set(os.listdir(self._directory))
            for name in sorted(missing)[: max(0, self._inodes_to_spare())]:
                (self._directory / name).touch(0o600)

    def spend(self, action: Callable[[], _T]) -> _T:
        """Do something that needs a few blocks, from the reserve if there are no others."""
        while True:
            try:
                return action()
            except OSError as error:
                if not self.release(error):
                    raise

    def release(self, error: OSError, needed_bytes: int = 0, to: int | None = None) -> bool:
        """Free space if ``error`` reports a full disk; returns whether trying again may help.

        Args:
            to: a file that is about to grow by ``needed_bytes``. It gets the space at once: a job that tries again and
                again would have taken it before the file is written.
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
        """Open a file that need not exist; a spare one takes its name if no other can be made."""
        try:
            return opening()
        except OSError as error:
            if error.errno not in FULL:
                raise
        if not path.exists() and (spares := self._spares()):
            self.spend(partial(spares[0].rename, path))
        return self.spend(opening)

    def leave_inodes(self) -> None:
        """See that ``LEFT_INODES`` are free, as far as spare files are left."""
        with contextlib.suppress(OSError):
            for spare in self._spares()[: max(0, -self._inodes_to_spare())]:
                spare.unlink()

    def _refill_bytes(self) -> None:
        with os.scandir(self._owner) as entries:
            owned_bytes = sum(one.stat().st_size for one in entries if one.is_file())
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
    """Extend a file that is open for appending, with blocks of its own."""
    if sys.platform == "linux":
        os.posix_fallocate(file.fileno(), 0, size_bytes)
    else:
        while (missing_bytes := size_bytes - file.tell()) > 0:
            file.write(bytes(min(missing_bytes, STEP_BYTES)))


def _allocate_ahead(descriptor: int, offset: int, length: int) -> None:
    """Give a file blocks beyond its end, without changing its size."""
    with contextlib.suppress(OSError):  # not every file system can; the write itself will fail
        system_calls.call("fallocate", descriptor, _FALLOC_FL_KEEP_SIZE, offset, length)
