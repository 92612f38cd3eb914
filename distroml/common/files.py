"""Atomic replacement of files, locks, and names that survive a loss of power. All raise ``OSError``.

Syncing a file keeps its contents; its name is in its directory.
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


def try_lock(descriptor: int) -> bool:
    """Lock a file until it is closed. False if another has the lock."""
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
    """Return when an open file survives a loss of power; with ``data_only``, perhaps without its times."""
    if sys.platform == "darwin":
        try:  # there fsync leaves the data in the drive's cache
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
    """Return when the contents of a file are durable."""
    with path.open("r+b" if sys.platform == "win32" else "rb") as file:  # Windows syncs only so
        os.fsync(file.fileno())


def sync_directory(path: Path) -> None:
    """Return when the names in a directory are durable."""
    if sys.platform == "win32":  # it cannot open directories
        return
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    except PermissionError:  # one may be allowed to write there and not to list it
        return
    try:
        sync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some network file systems do not sync directories
            raise
    finally:
        os.close(descriptor)


def make_directory(path: Path, mode: int = 0o777) -> None:
    """Make a directory and its parents, as far as they are missing, durably."""
    missing = [one for one in (path, *path.parents) if not one.exists()]
    path.mkdir(mode, parents=True, exist_ok=True)
    for made in missing:
        sync_directory(made.parent)


@contextlib.contextmanager
def replacing(path: Path, draft: Path) -> Iterator[Path]:
    """The block writes ``draft``, which then replaces ``path`` atomically. On failure the draft is removed. Syncs nothing.

    The caller names the draft, since whatever lists the directory or cleans up after a crash must recognize it.
    """
    try:
        yield draft
        _replace(draft, path)
    except BaseException:
        with contextlib.suppress(OSError):
            draft.unlink()
        raise


def replace_durably(draft: Path, path: Path) -> None:
    """Give a finished file its name: after a loss of power ``path`` is complete, and once this returns it is the new one."""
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
    """Windows refuses while either is open, as it is for a moment in a reader or a virus scanner."""
    for _ in range(REPLACE_ATTEMPTS - 1 if sys.platform == "win32" else 0):
        with contextlib.suppress(PermissionError):
            draft.replace(path)
            return
        time.sleep(REPLACE_PAUSE_S)
    draft.replace(path)
