"""File locks, and atomic and durable file writes. All functions can raise ``OSError``.

Syncing a file makes only its contents durable. For its name to survive a power loss, the directory must be synced too.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import sys
import time
from collections.abc import Iterator
from pathlib import Path

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

REPLACE_ATTEMPTS = 40
REPLACE_PAUSE_S = 0.05
_NO_FULL_SYNC = frozenset({errno.ENOTSUP, errno.ENOTTY, errno.EINVAL})


def read_small(path: str | Path) -> bytes:
    """Read a whole file with four system calls, where ``open`` would make nine. Use it for files that are polled."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return b"".join(iter(lambda: os.read(descriptor, 65_536), b""))
    finally:
        os.close(descriptor)


def try_lock(descriptor: int) -> bool:
    """Try to lock a file exclusively until it is closed, and return whether the lock was acquired."""
    if sys.platform == "win32":
        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except PermissionError:
            return False
    else:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


def sync(descriptor: int, *, data_only: bool = False) -> None:
    """Flush an open file to stable storage. With ``data_only``, its timestamps may not be flushed."""
    if sys.platform == "darwin":
        try:  # on macOS, fsync leaves the data in the drive's cache
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:  # a second try could hide lost data
                raise
            os.fsync(descriptor)
    elif data_only and sys.platform == "linux":
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def sync_file(path: Path) -> None:
    """Flush the contents of the file at ``path`` to stable storage."""
    with path.open("r+b" if sys.platform == "win32" else "rb") as file:  # Windows needs r+b
        os.fsync(file.fileno())


def sync_directory(path: Path) -> None:
    """Flush a directory's entries to stable storage, where the system supports it."""
    if sys.platform == "win32":  # Windows cannot open directories
        return
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    except PermissionError:  # a directory can be writable but not readable
        return
    try:
        sync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some network file systems do not sync directories
            raise
    finally:
        os.close(descriptor)


def make_directory(path: Path, mode: int = 0o777) -> None:
    """Create a directory and any missing parents durably."""
    missing = [directory for directory in (path, *path.parents) if not directory.exists()]
    path.mkdir(mode, parents=True, exist_ok=True)
    for created in missing:
        sync_directory(created.parent)


@contextlib.contextmanager
def replacing(path: Path, draft: Path) -> Iterator[Path]:
    """Yield ``draft`` for the caller to write, then atomically rename it to ``path``.

    On failure the draft is removed. Nothing is synced. The caller chooses the draft's name, because code that lists the
    directory or cleans up after a crash must recognize it.
    """
    try:
        yield draft
        _replace(draft, path)
    except BaseException:
        with contextlib.suppress(OSError):
            draft.unlink()
        raise


def replace_durably(draft: Path, path: Path) -> None:
    """Atomically and durably rename the finished file ``draft`` to ``path``.

    A power loss leaves either the old or the new file, complete. Once this returns, it leaves the new one.
    """
    sync_file(draft)
    _replace(draft, path)
    sync_directory(path.parent)


def write_durably(path: Path, data: bytes, *, mode: int, overwrite: bool) -> None:
    """Write a file atomically and durably. It has ``mode`` from the start, so a secret is never exposed.

    Raises:
        FileExistsError: ``path`` exists, and ``overwrite`` is false.
    """
    draft = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(descriptor)
        if overwrite:
            _replace(draft, path)
        else:
            os.link(draft, path)  # unlike a rename this fails if the file exists
    finally:
        draft.unlink(missing_ok=True)
    sync_directory(path.parent)


def _replace(draft: Path, path: Path) -> None:
    """Rename ``draft`` to ``path``, retrying on Windows while a reader or virus scanner has either file open."""
    for _ in range(REPLACE_ATTEMPTS - 1 if sys.platform == "win32" else 0):
        with contextlib.suppress(PermissionError):
            draft.replace(path)
            return
        time.sleep(REPLACE_PAUSE_S)
    draft.replace(path)
