"""Disks for the nodes and the store: a small tmpfs that can be filled or, without root, a plain directory."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import shutil
from pathlib import Path

MNT_DETACH = 2
_BALLOON = "balloon"
_MOUNTS = Path("/proc/self/mounts")
_libc = ctypes.CDLL(None, use_errno=True)


class Disk:
    """A directory that is backed by its own tmpfs if possible.

    Args:
        source: the name in the mount table, which includes the harness's mark.
        path: the mount point.
    """

    def __init__(self, source: str, path: Path, size_mib: int) -> None:
        self.source = source
        self.path = path
        self.size_mib = size_mib
        self.own = False
        """Whether a tmpfs is mounted, so that the disk can be filled."""

    def make(self) -> None:
        """Create the directory, and mount a tmpfs on it if permitted."""
        self.path.mkdir(parents=True)
        if os.geteuid() == 0:
            options = f"size={self.size_mib}m,mode=0700".encode()
            done = _libc.mount(self.source.encode(), os.fsencode(self.path), b"tmpfs", 0, options)
            self.own = done == 0

    def fill(self) -> int:
        """Fill all free space with a balloon file and return the number of bytes written.

        Raises:
            RuntimeError: the directory is not a separate file system.
        """
        if not self.own:
            raise RuntimeError(f"{self.path} has no file system of its own to be filled")
        taken = 0
        with (
            (self.path / _BALLOON).open("ab", buffering=0) as balloon,
            contextlib.suppress(OSError),
        ):
            while True:
                taken += balloon.write(b"\0" * (1 << 16))
        return taken

    def empty(self) -> None:
        """Delete the balloon file."""
        (self.path / _BALLOON).unlink(missing_ok=True)

    @property
    def free_bytes(self) -> int:
        return shutil.disk_usage(self.path).free


def marks_of_mounts() -> set[str]:
    """Return the marks of all harnesses that own mounts."""
    return {source.removeprefix("chaos-").rpartition("-")[0] for source, _ in _mounted("")}


def unmount(mark: str) -> list[Path]:
    """Detach all mounts with this mark, even busy ones, and return their paths."""
    paths = [path for _, path in _mounted(mark)]
    for path in paths:
        detach(path)
    return paths


def detach(path: Path) -> None:
    """Detach the mount at ``path``, if there is one."""
    if _libc.umount2(os.fsencode(path), MNT_DETACH) and ctypes.get_errno() != errno.EINVAL:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))


def _mounted(mark: str) -> list[tuple[str, Path]]:
    prefix = f"chaos-{mark}-" if mark else "chaos-"
    rows = [line.split(" ") for line in _MOUNTS.read_text().splitlines()]
    return [
        (row[0], Path(row[1].encode().decode("unicode_escape")))
        for row in rows
        if row[0].startswith(prefix) and row[2] == "tmpfs"
    ]
