"""The file operations that Raft's durability depends on, behind one interface.

`directory` and `wal` access files through a `Disk`, so that tests can make any single call fail with ENOSPC or EIO. All
calls block, so they run in the threads of `sync_thread`.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Protocol

from distroml.common import files
from distroml.common.host.disk.file_identity import fingerprint
from distroml.common.host.disk.reserve import Reserve

_WRITE_SLICE_BYTES = 64 * 1024 * 1024
"""One write(2) moves at most about 2 GiB; smaller slices reveal a failing disk sooner."""
STAMP_PAUSE_S = 0.05
"""The minimum interval between rewrites of the copy detection file (`directory.STAMP`)."""


class Disk(Protocol):
    def make_directory(self, path: Path) -> None: ...
    def names(self, directory: Path) -> list[str]: ...
    def read(self, path: Path) -> bytes: ...
    def fingerprint(self, path: Path) -> str: ...
    def stamp(self, path: Path) -> None: ...
    def open_append(self, path: Path) -> int: ...
    def write(self, descriptor: int, content: bytes) -> None: ...
    def sync(self, descriptor: int) -> None: ...
    def truncate(self, descriptor: int, size_bytes: int) -> None: ...
    def close(self, descriptor: int) -> None: ...
    def replace(self, source: Path, target: Path) -> None: ...
    def remove(self, path: Path) -> None: ...
    def sync_directory(self, path: Path) -> None: ...
    def lock(self, path: Path) -> int: ...


class RealDisk:
    """A `Disk` backed by the real file system."""

    _next_stamp_s = float("-inf")

    def make_directory(self, path: Path) -> None:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)

    def names(self, directory: Path) -> list[str]:
        return sorted(os.listdir(directory))

    def read(self, path: Path) -> bytes:
        return path.read_bytes()

    def fingerprint(self, path: Path) -> str:
        """Return a file identity that survives writes and renames but differs for a copy."""
        return fingerprint(path)

    def stamp(self, path: Path) -> None:
        """Recreate `path` with its own fingerprint as content. Rate-limited, unsynced and best-effort."""
        if time.monotonic() < self._next_stamp_s:
            return
        self._next_stamp_s = time.monotonic() + STAMP_PAUSE_S
        with contextlib.suppress(OSError):
            # Not by renaming: ext4 would write it to the disk first, which takes as long as several appends.
            path.unlink(missing_ok=True)
            with path.open("x") as file:
                file.write(f"{fingerprint(path)}\n")

    def open_append(self, path: Path) -> int:
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)

    def write(self, descriptor: int, content: bytes) -> None:
        view = memoryview(content)
        while view:
            view = view[os.write(descriptor, view[:_WRITE_SLICE_BYTES]) :]

    def sync(self, descriptor: int) -> None:
        files.sync(descriptor, data_only=True)

    def truncate(self, descriptor: int, size_bytes: int) -> None:
        os.ftruncate(descriptor, size_bytes)

    def close(self, descriptor: int) -> None:
        os.close(descriptor)

    def replace(self, source: Path, target: Path) -> None:
        os.replace(source, target)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def sync_directory(self, path: Path) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            files.sync(descriptor)
        finally:
            os.close(descriptor)

    def lock(self, path: Path) -> int:
        """Acquire an exclusive `flock` and return its descriptor. Raises BlockingIOError if it is held."""
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor


class ReservingDisk(RealDisk):
    """A `Disk` that draws on reserved space, so that Raft can write even if jobs fill the disk."""

    def __init__(self, data_dir: Path) -> None:
        self.reserve = Reserve(data_dir / "raft")

    def open_append(self, path: Path) -> int:
        return self.reserve.create(path, partial(super().open_append, path))

    def write(self, descriptor: int, content: bytes) -> None:
        view = memoryview(content)
        while view:
            try:
                view = view[os.write(descriptor, view[:_WRITE_SLICE_BYTES]) :]
            except OSError as error:
                if not self.reserve.release(error, len(view), to=descriptor):
                    raise

    def sync(self, descriptor: int) -> None:
        try:
            files.sync(descriptor, data_only=True)
        except OSError as error:
            # NFS reports a full disk only now. A sync is never repeated: the caller writes afresh.
            self.reserve.release(error)
            raise

    def replace(self, source: Path, target: Path) -> None:
        self.reserve.spend(partial(super().replace, source, target))

    def remove(self, path: Path) -> None:
        super().remove(path)
        self.reserve.refill()  # before a job takes what has become free


def write_atomically(disk: Disk, target: Path, content: bytes | Callable[[str], bytes]) -> int:
    """Replace `target` atomically and durably, and return its new size.

    `content` may be a function that builds the bytes from the new file's fingerprint.
    """
    temporary = target.with_name(target.name + ".tmp")
    size_bytes = write_synced(disk, temporary, content)
    disk.replace(temporary, target)
    disk.sync_directory(target.parent)
    return size_bytes


def write_synced(disk: Disk, path: Path, content: bytes | Callable[[str], bytes]) -> int:
    """Create a file, sync its content but not its directory entry, and return its size."""
    disk.remove(path)
    descriptor = disk.open_append(path)
    try:
        written = content(disk.fingerprint(path)) if callable(content) else content
        disk.write(descriptor, written)
        disk.sync(descriptor)
    finally:
        disk.close(descriptor)
    return len(written)
