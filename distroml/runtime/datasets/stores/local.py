"""A dataset store for a local directory or a single file.

Symbolic links are followed, since Hugging Face's cache consists of them. Special files are skipped.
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
"""The flags for opening a file, such that ``open`` does not block if a pipe has replaced it."""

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
"""Advice for each permanent errno. Other errors, such as NFS failures or a full disk, may be transient."""
_Folder = tuple[str, frozenset[tuple[int, int]]]
"""A folder's name prefix, and the (device, inode) pairs on its path, which detect link cycles."""


class LocalStore:
    """A store for the files in a local directory. Creating it does not access the disk.

    Args:
        node: the node's name for error messages, or an empty string outside a node and its jobs.
    """

    def __init__(self, directory: str | Path, node: str = "") -> None:
        self._root = Path(directory).absolute()
        self._where = f" on node '{node}'" if node else f" on {socket.gethostname()}"
        self.url = data_url(StoreUrl("file", str(self._root)))

    def list(self) -> Iterator[Listed]:
        began_ns = time.time_ns()
        try:
            status = self._root.stat()
        except (FileNotFoundError, NotADirectoryError):
            raise InvalidDataset(self._missing_root_message()) from None
        except OSError as error:
            raise self._failed("list", "", error) from None
        if stat.S_ISREG(status.st_mode):
            yield Listed(
                self._root.name, status.st_size, stamp_of(status, began_ns, time.time_ns())
            )
            return
        folders: list[_Folder] = [("", frozenset({(status.st_dev, status.st_ino)}))]
        while folders:
            prefix, above = folders.pop()
            for name, status in self._entries(prefix):
                identity = (status.st_dev, status.st_ino)
                if stat.S_ISREG(status.st_mode):
                    stamp = stamp_of(status, began_ns, time.time_ns())
                    yield Listed(self._checked_utf8(name), status.st_size, stamp)
                elif stat.S_ISDIR(status.st_mode) and identity not in above:
                    folders.append((f"{name}/", above | {identity}))

    def read(self, name: str, offset: int, length: int) -> Range:
        try:
            with open(self._open(self._path_of(name)), "rb") as file:
                status = os.fstat(file.fileno())
                if not stat.S_ISREG(status.st_mode):
                    raise names.missing(name, self.url, self._where)
                file.seek(offset)
                return Range(
                    file.read(max(0, min(length, status.st_size - offset))), status.st_size
                )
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
            for created in (path, *new):
                sync_directory(created.parent)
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
        """Yield the name and stat result of each non-hidden entry in a directory, following links."""
        try:
            with os.scandir(self._root / prefix) as entries:
                for entry in entries:
                    if not entry.name.startswith(".") and (status := self._followed(prefix, entry)):
                        yield prefix + entry.name, status
        except OSError as error:
            # A dataset may have a whole ext4 file system to itself, with its unreadable lost+found.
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
    """Return a string that changes whenever a file does, from its ``stat`` result taken between the two given times.

    The stamp includes the ctime, which unlike the mtime cannot be set back, and the inode, which distinguishes files
    that were written together and then swapped. A recently written file gets an empty stamp, because it could be
    modified again within the same clock tick without its times changing.
    """
    times = (found.st_mtime_ns, found.st_ctime_ns)
    tick_ns = FINE_TICK_NS if found.st_ctime_ns % 10**9 else COARSE_TICK_NS
    if not any(times) or any(began_ns - tick_ns < time_ns < now_ns + tick_ns for time_ns in times):
        return ""
    return f"{found.st_mtime_ns}-{found.st_ctime_ns}-{found.st_ino}"


def _write_durably(path: Path, data: bytes) -> None:
    """Write and fsync a new file. If possible it stays unnamed until complete, so a killed rank leaves nothing."""
    with contextlib.suppress(OSError, AttributeError):  # a real fault shows again below
        with open(os.open(path.parent, os.O_TMPFILE | os.O_WRONLY, 0o666), "wb") as file:
            _fill(file, data)
            # Passing src_dir_fd makes Python call linkat, which follows the /proc link. The descriptor itself is
            # ignored, because the path is absolute.
            os.link(f"/proc/self/fd/{file.fileno()}", path, src_dir_fd=file.fileno())
        return
    with path.open("xb") as file:
        _fill(file, data)


def _fill(file: BinaryIO, data: bytes) -> None:
    file.write(data)
    file.flush()
    os.fsync(file.fileno())
