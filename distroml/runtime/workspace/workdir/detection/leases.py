"""Prevents a file from changing while it is read.

Linux grants a read lease (fcntl(2)) only on a file that no process has open for writing, and a process that then opens
it for writing blocks until the lease is released. Even a constantly rewritten file can therefore be copied
consistently. On file systems without leases, ``/proc`` shows the current writers, and the file's metadata shows whether
it changed during the read.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from distroml.common.host.isolation.mount_point import mount_point_of
from distroml.runtime.workspace.workdir.detection.scanning import Stamp, stamp_of

RETRY_S = 0.001
CLOCK_REALTIME_COARSE = 5


class Holder(NamedTuple):
    """A process that has a file open for writing."""

    pid: int
    appends: bool = False
    reads: bool = False
    maps: bool = False


def file_time_ns() -> int:
    """Return the coarse clock used for file timestamps; later changes never get an earlier time."""
    return time.clock_gettime_ns(CLOCK_REALTIME_COARSE)


class LeasedFile:
    """A context manager that holds a file or symlink open for reading and can lock out writers.

    Raises:
        OSError: the file is gone, or cannot be read.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.link = os.readlink(path) if path.is_symlink() else ""
        how = os.O_PATH if self.link else os.O_RDONLY | os.O_NONBLOCK
        self.descriptor = os.open(path, how | os.O_NOFOLLOW)
        self.stamp = self._stamp()

    def __enter__(self) -> LeasedFile:
        return self

    def __exit__(self, *_: object) -> None:
        if self.descriptor < 0:
            return
        with contextlib.suppress(OSError):  # a child that is being started has the descriptor too
            fcntl.fcntl(self.descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        descriptor, self.descriptor = self.descriptor, -1
        os.close(descriptor)

    def freeze(self, timeout_s: float = 0.0) -> bool:
        """Block new writers with a read lease; return False if a writer still has the file after ``timeout_s``."""
        ends_s = time.monotonic() + timeout_s
        while not self.link and not self._lease():
            if time.monotonic() >= ends_s:
                return False
            time.sleep(RETRY_S)
        return True

    def restamp(self) -> Stamp:
        """Reread and return the file's metadata, which may have changed if the kernel broke a long-held lease."""
        self.stamp = self._stamp()
        return self.stamp

    def holders(self) -> list[Holder]:
        """Return the processes that have the file open or mapped for writing. Scans ``/proc``, taking milliseconds."""
        status = os.fstat(self.descriptor)
        writers = [
            Holder(pid, bool(flags & os.O_APPEND), bool(flags & os.O_RDWR))
            for pid, flags in _open_flags(self._path.name, status)
            if flags & os.O_ACCMODE
        ]
        # A memory mapping outlives the descriptor that it was created from.
        pids = [holder.pid for holder in writers if holder.reads] if writers else _pids()
        mapping = (pid for pid in pids if _maps(pid, self._path.name, status.st_ino))
        return writers + [Holder(pid, reads=True, maps=True) for pid in mapping]

    def _lease(self) -> bool:
        try:
            # A waiting writer triggers a signal. SIGURG is ignored by default, whereas SIGIO would
            # end the process.
            fcntl.fcntl(self.descriptor, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(self.descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        except OSError as error:
            self.stamp = self._stamp()
            if isinstance(error, BlockingIOError) and not _is_remote(
                os.fstat(self.descriptor).st_dev
            ):
                return False
            opened = _open_flags(self._path.name, os.fstat(self.descriptor))
            return not any(flags & os.O_ACCMODE for _, flags in opened)
        self.stamp = self._stamp()
        return True

    def portable_link(self, path: str) -> str:
        """Return the symlink's target, made relative if it is inside the working directory.

        Other nodes have that directory at a different location. ``path`` is the link's own path within it.
        """
        root = self._path.parents[path.count("/")]
        for known_as in (root.absolute(), root.resolve(), mount_point_of(os.geteuid()) / root.name):
            if Path(self.link).is_relative_to(known_as):
                return os.path.relpath(self.link, (known_as / path).parent)
        return self.link

    def _stamp(self) -> Stamp:
        return stamp_of(os.fstat(self.descriptor))


@functools.cache
def _is_remote(device: int) -> bool:
    """Return whether a device is a network file system, where a refused lease does not imply a writer."""
    number = f" {os.major(device)}:{os.minor(device)} "
    mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    return any(
        number in line and line.partition(" - ")[2].startswith(("nfs", "cifs", "smb"))
        for line in mounts
    )


def _pids() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def _open_flags(name: str, wanted: os.stat_result) -> Iterator[tuple[int, int]]:
    """Yield the pid and open flags of every descriptor that refers to the file ``wanted``."""
    for pid in _pids():
        with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:
            for entry in descriptors:
                with contextlib.suppress(OSError):
                    # Scripts see the file at another path, so compare names only. That also avoids a stat of unrelated
                    # files, which may be remote.
                    is_named_so = os.path.basename(os.readlink(entry.path)) == name
                    if is_named_so and os.path.samestat(entry.stat(), wanted):
                        fdinfo = Path(f"/proc/{pid}/fdinfo/{entry.name}").read_text()
                        yield pid, int(fdinfo.partition("flags:")[2].split()[0], 8)


def _maps(pid: int, name: str, inode: int) -> bool:
    """Return whether a process has a shared, writable memory mapping of a file."""
    try:
        maps = Path(f"/proc/{pid}/maps").read_bytes()
    except OSError:
        return False
    lines = maps.splitlines() if os.fsencode(name) in maps else ()
    return any(
        fields[1] == b"rw-s" and int(fields[4]) == inode for fields in map(bytes.split, lines)
    )
