"""A directory, or one file, as the store of a dataset.

Symbolic links are followed, since Hugging Face's cache has nothing else. Anything but a regular file is skipped.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import socket
import stat
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from distroml.common.files import sync_directory
from distroml.errors import DataAway, DistroMLError, InvalidDataset
from distroml.runtime.datasets.stores import names
from distroml.runtime.datasets.stores.interface import Listed, Range
from distroml.spec.store_urls import StoreUrl, data_url

READING = os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY
"""A pipe that has taken a file's place must not make ``open`` wait."""

FINE_TICK_NS = 50_000_000
COARSE_TICK_NS = 3_000_000_000
"""Upper bounds on a file system's timestamp granularity, with and without fractions of seconds."""

_PERMANENT = {
    **dict.fromkeys(
        (errno.EACCES, errno.EPERM), "Give the user who runs it the permission, on every node."
    ),
    errno.EROFS: "Name a writable location.",
    errno.ELOOP: "Fix the link, or remove it.",
    **dict.fromkeys(
        (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EEXIST, errno.ENAMETOOLONG, errno.ENXIO),
        "Correct the path.",
    ),
}
"""All other errors may be transient: those of NFS, a full disk, too many open files."""
_Folder = tuple[str, frozenset[tuple[int, int]]]
"""The beginning of its files' names, and device and inode of the directories above it."""


class LocalStore:
    """Opening it touches nothing.

    Args:
        node: whose file system this is, for messages; empty outside of a node and its jobs.
    """

    def __init__(self, directory: str | Path, node: str = "") -> None:
        self._root = Path(directory).absolute()
        self._where = f" on node '{node}'" if node else f" on {socket.gethostname()}"
        self.url = data_url(StoreUrl("file", str(self._root)))

    def list(self) -> Iterator[Listed]:
        began_ns = time.time_ns()
        try:
            found = self._root.stat()
        except (FileNotFoundError, NotADirectoryError):
            raise InvalidDataset(self._missing_root_message()) from None
        except OSError as error:
            raise self._failed("list", "", error) from None
        if stat.S_ISREG(found.st_mode):
            yield Listed(self._root.name, found.st_size, stamp_of(found, began_ns, time.time_ns()))
            return
        folders: list[_Folder] = [("", frozenset({(found.st_dev, found.st_ino)}))]
        while folders:
            prefix, above = folders.pop()
            for name, found in self._entries(prefix):
                identity = (found.st_dev, found.st_ino)
                if stat.S_ISREG(found.st_mode):
                    stamp = stamp_of(found, began_ns, time.time_ns())
                    yield Listed(self._checked_utf8(name), found.st_size, stamp)
                elif stat.S_ISDIR(found.st_mode) and identity not in above:
                    folders.append((f"{name}/", above | {identity}))

    def read(self, name: str, offset: int, length: int) -> Range:
        try:
            with open(self._open(self._path_of(name)), "rb") as file:
                found = os.fstat(file.fileno())
                if not stat.S_ISREG(found.st_mode):
                    raise names.missing(name, self.url, self._where)
                file.seek(offset)
                return Range(file.read(max(0, min(length, found.st_size - offset))), found.st_size)
        except (FileNotFoundError, NotADirectoryError):
            if not os.path.exists(self._root):
                raise InvalidDataset(self._missing_root_message()) from None
            raise names.missing(name, self.url, self._where) from None
        except OSError as error:
            raise self._failed("read", name, error) from None

    def write(self, name: str, data: bytes) -> None:
        path = self._root / names.checked(name, self.url)
        temporary = path.with_name(f".tmp-{secrets.token_hex(8)}")
        try:
            new = [folder for folder in path.parents if not folder.exists()]
            path.parent.mkdir(parents=True, exist_ok=True)
            _write_durably(temporary, data)
            temporary.replace(path)
            for made in (path, *new):
                sync_directory(made.parent)
        except OSError as error:
            with contextlib.suppress(OSError):
                temporary.unlink()
            raise self._failed("write", name, error) from None

    def _open(self, path: Path) -> int:
        descriptor = os.open(path, READING)
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):  # ``open`` would refuse it, and not close it
            os.close(descriptor)
            raise FileNotFoundError(path)
        return descriptor

    def _path_of(self, name: str) -> Path:
        if name == self._root.name and self._root.is_file():
            return self._root
        return self._root / names.checked(name, self.url)

    def _entries(self, prefix: str) -> Iterator[tuple[str, os.stat_result]]:
        """What is in one directory, with links followed."""
        try:
            with os.scandir(self._root / prefix) as entries:
                for entry in entries:
                    if not entry.name.startswith(".") and (found := self._followed(prefix, entry)):
                        yield prefix + entry.name, found
        except OSError as error:
            # Each ext4 file system has one, and a dataset may have a disk to itself.
            if (prefix, error.errno) != ("lost+found/", errno.EACCES):
                raise self._failed("list", prefix, error) from None

    def _followed(self, prefix: str, entry: os.DirEntry[str]) -> os.stat_result | None:
        try:
            return entry.stat()
        except FileNotFoundError:
            if not entry.is_symlink():
                return None  # removed meanwhile
            # Skipping it would register half of an interrupted download.
            raise InvalidDataset(
                f"The link {prefix + entry.name!r} in {self.url} is broken{self._where}. Put its target "
                "there, or remove it."
            ) from None
        except OSError as error:
            raise self._failed("read", prefix + entry.name, error) from None

    def _checked_utf8(self, name: str) -> str:
        try:
            name.encode()
        except UnicodeEncodeError:
            raise InvalidDataset(
                f"The name {os.fsencode(name)!r} in {self.url} is not UTF-8. Rename the file; convmv does that for many."
            ) from None
        return name

    def _missing_root_message(self) -> str:
        advice = names.as_pattern(str(self._root)) or (
            "Correct the path, or mount it there: every node that runs a job must see its files under the same path."
        )
        return f"There is no {self._root}{self._where}. {advice}"

    def _failed(self, action: str, name: str, error: OSError) -> DistroMLError:
        what = f"{name!r} in {self.url}" if name else self.url
        message = f"Cannot {action} {what}{self._where}: {error.strerror}."
        advice = _PERMANENT.get(error.errno or 0)
        return InvalidDataset(f"{message} {advice}") if advice else DataAway(message)


def stamp_of(found: os.stat_result, began_ns: int, now_ns: int) -> str:
    """The stamp of a file whose ``stat`` was taken between these two times.

    No program can set the time of the last change back, as it can that of the last modification. The inode distinguishes files
    that were written at once and have changed places. A file that was written just now has no stamp: within the same tick of
    the clock it could be written again, after it was read, and keep its times.
    """
    times = (found.st_mtime_ns, found.st_ctime_ns)
    tick_ns = FINE_TICK_NS if found.st_ctime_ns % 10**9 else COARSE_TICK_NS
    if not any(times) or any(began_ns - tick_ns < one < now_ns + tick_ns for one in times):
        return ""
    return f"{found.st_mtime_ns}-{found.st_ctime_ns}-{found.st_ino}"


def _write_durably(path: Path, data: bytes) -> None:
    """Where the file system allows it, the file has no name until it is complete, so a rank that is killed leaves nothing."""
    with contextlib.suppress(OSError, AttributeError):  # a real fault shows again below
        with open(os.open(path.parent, os.O_TMPFILE | os.O_WRONLY, 0o666), "wb") as file:
            _fill(file, data)
            # With a descriptor of a directory Python calls linkat, which follows the link. The path is absolute.
            os.link(f"/proc/self/fd/{file.fileno()}", path, src_dir_fd=file.fileno())
        return
    with path.open("xb") as file:
        _fill(file, data)


def _fill(file: BinaryIO, data: bytes) -> None:
    file.write(data)
    file.flush()
    os.fsync(file.fileno())
