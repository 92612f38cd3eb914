"""The directory at which the scripts of one user find their run, on every node and for every job."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pwd
import stat
from pathlib import Path

PARENT = Path("/var/tmp")
"""Every host has it, and any user may make a directory there."""
_READ_ONLY = 0o500
"""Outside of the namespace, a path that a script has stored should fail, not take files that nobody keeps."""


def mount_point_of(uid: int) -> Path:
    """Each user has their own: whoever owns a mount point can remove it, and the mount with it."""
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        name = str(uid)
    return PARENT.resolve() / f"distroml-{name}"


class MountPoint:
    """Makes the directory, and holds it until ``close``.

    Args:
        expected: the one name that may be in it; anything else is somebody's data, which a mount would hide.

    Raises:
        OSError: it cannot be made, or something else is in its place.
    """

    def __init__(self, path: Path, expected: str) -> None:
        self.path = path
        with contextlib.suppress(FileExistsError):
            path.mkdir(_READ_ONLY)
        found = path.lstat()
        if not stat.S_ISDIR(found.st_mode) or found.st_uid not in (0, os.geteuid()):
            raise OSError(f"{path} is not a directory of this user or of root; remove it")
        if set(os.listdir(path)) - {expected}:
            raise OSError(f"{path} is not empty; move what is in it")
        self._descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        self.inode = os.fstat(self._descriptor).st_ino
        # systemd-tmpfiles spares what is locked; other cleaners spare what is recent.
        with contextlib.suppress(OSError):
            fcntl.flock(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        with contextlib.suppress(OSError):
            os.utime(self._descriptor)

    def is_there(self) -> bool:
        """False once somebody has removed it, which undoes the mounts on it in all namespaces."""
        try:
            return os.path.samestat(self.path.lstat(), os.fstat(self._descriptor))
        except OSError:
            return False

    def close(self) -> None:
        os.close(self._descriptor)
