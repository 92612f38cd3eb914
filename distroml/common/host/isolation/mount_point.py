"""The fixed path at which a user's scripts see their run directory, on every node and in every job."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pwd
import stat
from pathlib import Path

PARENT = Path("/var/tmp")
"""The parent of all mount points. It exists on every host and is writable by any user."""
_READ_ONLY = 0o500
"""The mount point's mode, read-only because nothing preserves files written outside the namespace."""


def mount_point_of(uid: int) -> Path:
    """Return a user's mount point. Users do not share one, because its owner can remove it and with it the mount."""
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        name = str(uid)
    return PARENT.resolve() / f"distroml-{name}"


class MountPoint:
    """A mount point directory, created on construction and held open until ``close``.

    Args:
        expected: the only entry that the directory may contain. Any other is data that a mount would hide.

    Raises:
        OSError: the directory cannot be created, or something else exists at its path.
    """

    def __init__(self, path: Path, expected: str) -> None:
        self.path = path
        with contextlib.suppress(FileExistsError):
            path.mkdir(_READ_ONLY)
        status = path.lstat()
        if not stat.S_ISDIR(status.st_mode) or status.st_uid not in (0, os.geteuid()):
            raise OSError(f"{path} is not a directory of this user or of root; remove it")
        if set(os.listdir(path)) - {expected}:
            raise OSError(f"{path} is not empty; move what is in it")
        self._descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        self.inode = os.fstat(self._descriptor).st_ino
        # systemd-tmpfiles skips locked directories; other cleaners skip recently modified ones.
        with contextlib.suppress(OSError):
            fcntl.flock(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        with contextlib.suppress(OSError):
            os.utime(self._descriptor)

    def is_there(self) -> bool:
        """Return whether the directory still exists. Removing it detaches the mounts on it in all namespaces."""
        try:
            return os.path.samestat(self.path.lstat(), os.fstat(self._descriptor))
        except OSError:
            return False

    def close(self) -> None:
        os.close(self._descriptor)
