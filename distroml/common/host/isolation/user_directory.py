"""Root's way into a directory of another user, who may swap anything in it for a link or a pipe at any moment.

Every step is relative to a descriptor, follows no link, and never waits for the user.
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
"""Entries that one removal handles: the user may be making new ones meanwhile."""
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class UserDirectory:
    """Paths are relative, with ``/``. Methods block, and raise ``OSError``.

    Args:
        root: in a directory that the user cannot write.
    """

    def __init__(self, root: Path, user: User) -> None:
        self._root, self._user = root, user

    def open(self, path: str) -> BinaryIO:
        """Read a regular file that belongs to the user."""
        *parents, name = _parts(path)
        with self._entered(parents) as parent:
            descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode) or found.st_uid != self._user.uid:
            os.close(descriptor)
            raise PermissionError(errno.EPERM, "Not a regular file of the job", path)
        return os.fdopen(descriptor, "rb")

    def stat(self, path: str) -> os.stat_result | None:
        """None if nothing is there."""
        *parents, name = _parts(path)
        with contextlib.suppress(FileNotFoundError), self._entered(parents) as parent:
            return os.lstat(name, dir_fd=parent)
        return None

    def has(self, path: str, size_bytes: int) -> bool:
        found = self.stat(path)
        return found is not None and found.st_size == size_bytes

    def write(self, path: str, chunks: Iterable[bytes]) -> None:
        """Write a file for the user atomically. It is not synced."""
        *parents, name = _parts(path)
        temporary = _unused_name()
        with self._entered(parents, make=True) as parent:
            made = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)
            try:
                with os.fdopen(made, "wb") as file:
                    file.writelines(chunks)
                    os.fchown(made, self._user.uid, self._user.gid)
                os.rename(temporary, name, src_dir_fd=parent, dst_dir_fd=parent)
            except BaseException:
                os.unlink(temporary, dir_fd=parent)
                raise

    def names(self, path: str) -> list[str]:
        """What is in a directory, if that exists."""
        with contextlib.suppress(FileNotFoundError), self._entered(_parts(path)) as directory:
            return _names(directory)
        return []

    def remove(self, path: str) -> None:
        """Remove whatever is there."""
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
    """Remove what another user has filled, however deep. That user must not be able to write the parent."""
    with contextlib.suppress(FileNotFoundError):
        _remove(str(path), None)


def _remove(name: str, parent: int | None) -> None:
    """Directories are moved up to the top before they are emptied, so that depth costs neither stack nor descriptors."""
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
    with _opened(name, top) as directory:
        entries = _names(directory)
        for entry in entries:
            if not _unlink(entry, directory):
                os.rename(entry, _unused_name(), src_dir_fd=directory, dst_dir_fd=top)
    if len(entries) < MAX_LISTED:
        os.rmdir(name, dir_fd=top)
    return len(entries)


def _unlink(name: str, parent: int | None) -> bool:
    """False for a directory."""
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
