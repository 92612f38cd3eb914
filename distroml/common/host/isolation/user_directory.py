"""Safe file access by root inside a directory of an untrusted user.

The user may replace any entry with a symlink or a pipe at any moment. Every operation is therefore relative to a
descriptor, follows no symlink, and never blocks on the user.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import stat
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from distroml.common.host.isolation.sandbox_plan import User

MAX_LISTED = 200_000
MAX_REMOVED = 1_000_000
"""The maximum number of entries that one removal handles, since the user may keep creating new ones."""
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class UserDirectory:
    """An untrusted user's directory, which root can read and write safely.

    Paths are relative and separated by ``/``. Methods block and can raise ``OSError``.

    Args:
        root: the directory. Its parent must not be writable by the user.
    """

    def __init__(self, root: Path, user: User) -> None:
        self._root, self._user = root, user

    def open(self, path: str) -> BinaryIO:
        """Open a file for reading. It must be a regular file that belongs to the user."""
        *parents, name = _parts(path)
        with self._entered(parents) as parent:
            descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or status.st_uid != self._user.uid:
            os.close(descriptor)
            raise PermissionError(errno.EPERM, "Not a regular file of the job", path)
        return os.fdopen(descriptor, "rb")

    def stat(self, path: str) -> os.stat_result | None:
        """Return the ``lstat`` result of ``path``, or None if it does not exist."""
        *parents, name = _parts(path)
        with contextlib.suppress(FileNotFoundError), self._entered(parents) as parent:
            return os.lstat(name, dir_fd=parent)
        return None

    def has(self, path: str, size_bytes: int) -> bool:
        status = self.stat(path)
        return status is not None and status.st_size == size_bytes

    def write(self, path: str, chunks: Iterable[bytes]) -> None:
        """Write a file for the user atomically. It is not synced."""
        *parents, name = _parts(path)
        temporary = _unused_name()
        with self._entered(parents, make=True) as parent:
            descriptor = os.open(
                temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent
            )
            try:
                with os.fdopen(descriptor, "wb") as file:
                    file.writelines(chunks)
                    os.fchown(descriptor, self._user.uid, self._user.gid)
                os.rename(temporary, name, src_dir_fd=parent, dst_dir_fd=parent)
            except BaseException:
                os.unlink(temporary, dir_fd=parent)
                raise

    def names(self, path: str) -> list[str]:
        """List up to ``MAX_LISTED`` entries of a directory. A missing directory counts as empty."""
        with contextlib.suppress(FileNotFoundError), self._entered(_parts(path)) as directory:
            return _names(directory)
        return []

    def remove(self, path: str) -> None:
        """Remove the file or directory tree at ``path``, if it exists."""
        *parents, name = _parts(path)
        with contextlib.suppress(FileNotFoundError), self._entered(parents) as parent:
            _remove(name, parent)

    @contextlib.contextmanager
    def _entered(self, parts: Iterable[str], *, make: bool = False) -> Iterator[int]:
        with contextlib.ExitStack() as stack:
            directory = stack.enter_context(_opened(str(self._root), None))
            for part in parts:
                if make:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(part, 0o700, dir_fd=directory)
                directory = stack.enter_context(_opened(part, directory))
                if make:
                    os.fchown(directory, self._user.uid, self._user.gid)
            yield directory


def remove_tree(path: Path) -> None:
    """Remove an untrusted user's directory tree, however deep. Its parent must not be writable by that user."""
    with contextlib.suppress(FileNotFoundError):
        _remove(str(path), None)


def _remove(name: str, parent: int | None) -> None:
    """Remove a file or directory tree without recursion.

    Subdirectories are moved to the top before they are emptied, so depth costs neither stack nor descriptors.
    """
    if _unlink(name, parent):
        return
    budget = MAX_REMOVED
    with _opened(name, parent) as top:
        while budget > 0 and (entries := _names(top)):
            budget -= len(entries)
            for entry in entries:
                if budget > 0 and not _unlink(entry, top):
                    budget -= _dissolve(entry, top)
    os.rmdir(name, dir_fd=parent)


def _dissolve(name: str, top: int) -> int:
    """Remove a directory after moving its subdirectories to ``top``. Return the number of entries handled."""
    with _opened(name, top) as directory:
        entries = _names(directory)
        for entry in entries:
            if not _unlink(entry, directory):
                os.rename(entry, _unused_name(), src_dir_fd=directory, dst_dir_fd=top)
    if len(entries) < MAX_LISTED:
        os.rmdir(name, dir_fd=top)
    return len(entries)


def _unlink(name: str, parent: int | None) -> bool:
    """Unlink a file if it exists. Return False if ``name`` is a directory."""
    try:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name, dir_fd=parent)
    except IsADirectoryError:
        return False
    return True


@contextlib.contextmanager
def _opened(name: str, parent: int | None) -> Iterator[int]:
    descriptor = os.open(name, _DIRECTORY, dir_fd=parent)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _names(directory: int) -> list[str]:
    with os.scandir(directory) as entries:
        return [entry.name for entry in islice(entries, MAX_LISTED)]


def _unused_name() -> str:
    return f".tmp-{secrets.token_hex(12)}"


def _parts(path: str) -> list[str]:
    parts = path.split("/")
    if "\0" in path or not {"", ".", ".."}.isdisjoint(parts):
        raise OSError(errno.EINVAL, "Not a path inside the directory", path)
    return parts
