"""Lets root safely read a directory that a project's user can modify at any moment."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.stores.local import READING, LocalStore

MAX_LINKS = 40
"""The maximum number of symbolic links to follow, as in the Linux kernel."""


class ConfinedStore(LocalStore):
    """A local store that refuses to read files outside its directory.

    In the path to the directory itself, only symbolic links owned by this process's user are followed.
    """

    def _open(self, path: Path) -> int:
        root = self._real_root()
        # Check the real location before opening for reading, since opening a device has side effects.
        handle = os.open(path, os.O_PATH)
        try:
            pinned = Path(f"/proc/self/fd/{handle}")
            if not pinned.readlink().is_relative_to(root):
                raise self._leaves(path)
            if not stat.S_ISREG(os.fstat(handle).st_mode):
                raise FileNotFoundError(path)
            return os.open(pinned, READING)
        finally:
            os.close(handle)

    def _real_root(self) -> Path:
        real, left, links = Path("/"), list(self._root.parts), 0
        while left:
            part = left.pop(0)
            path = real.parent if part == ".." else real / part
            if (target := self._target_of(path)) is None:
                real = path
            elif (links := links + 1) > MAX_LINKS:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            else:
                left[:0] = Path(target).parts
        return real

    def _target_of(self, path: Path) -> str | None:
        handle = os.open(path, os.O_PATH | os.O_NOFOLLOW)
        try:
            status = os.fstat(handle)
            if not stat.S_ISLNK(status.st_mode):
                return None
            if status.st_uid != os.geteuid():
                raise self._leaves(path)
            return os.readlink("", dir_fd=handle)
        finally:
            os.close(handle)

    def _leaves(self, path: Path) -> InvalidDataset:
        return InvalidDataset(
            f"{path} is behind a link that leaves {self.url}, and a node with --project-users follows no such link "
            "for a project. Jobs do, as the project's user; for previews, register a directory that holds the files "
            "themselves."
        )
