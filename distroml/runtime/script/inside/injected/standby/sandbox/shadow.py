"""A private layer over the file system, which takes a script's changes and shows them only to it.

All state is on disk, so the script's processes share it. A path that the script names is called seen, and is absolute and without
links unless it is ``given``. This module calls ``posix``, since the sandbox replaces the functions of ``os``.
"""

from __future__ import annotations

import contextlib
import errno
import os
import posix
import stat

from ...line import obstacle
from ...workdir.undo.versions import MAX_COPIED_BYTES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

MAX_LINKS = 40
MAX_RENAMED = 10_000
"""The number of real files in a folder that can be renamed."""
_STAND_IN = "/proc/self/root"
"""The start of a symbolic link that stands for a real file under another name, which spares a copy."""
_MAGIC = ("/proc", "/dev/fd", "/dev/stdin", "/dev/stdout", "/dev/stderr")
"""The paths whose links only the kernel can follow."""


class CannotDivert(Exception):
    """An operation that the shadow cannot take. Its argument is the obstacle."""


class Marks:
    """A set of paths, each of which includes all below it. It is kept as empty files below ``top``."""

    def __init__(self, top: str) -> None:
        self._top = top

    def add(self, path: str) -> None:
        if not self.include(path):
            self.discard(path)
            make_folders(os.path.dirname(self._top + path))
            posix.close(posix.open(self._top + path, os.O_WRONLY | os.O_CREAT, 0o600))

    def discard(self, path: str) -> None:
        remove_tree(self._top + path)

    def include(self, path: str) -> bool:
        try:
            return stat.S_ISREG(posix.lstat(self._top + path).st_mode)
        except OSError as error:
            return error.errno == errno.ENOTDIR


class Shadow:
    """The layer in the folder ``top``. It never changes a real file.

    Args:
        count: gets the size of each real file before it is copied.
    """

    def __init__(self, top: str, count: Callable[[int], None]) -> None:
        self._count = count
        self.top, self.files = top, os.path.join(top, "files")
        self._removed = Marks(os.path.join(top, "removed"))
        self._archived = Marks(os.path.join(top, "archived"))
        """The new names of real folders."""

    @property
    def is_empty(self) -> bool:
        return not posix.access(self.files, os.F_OK)

    def holds(self, place: str) -> bool:
        """Return whether a path on the disk is one of the shadow's files."""
        return place.startswith(self.files + os.sep)

    def seen(self, place: str) -> str:
        """Return the path under which the script sees a path on the disk."""
        return place[len(self.files) :] if self.holds(place) else place

    def resolve(self, given: Any, directory: int | None = None, *, follows: bool = True) -> str:
        """Return the seen path of what the script has named. Without ``follows``, its last part may be a link."""
        path = os.fsdecode(given)
        if not path.startswith(os.sep):
            start = posix.getcwd() if directory is None else place_of(directory)
            path = os.path.join(start, path)
        parts, path, links = _parts(self.seen(path)), "", 0
        is_touched = True
        while parts:
            if (part := parts.pop()) == os.pardir:
                path, is_touched = path.rpartition(os.sep)[0], True
                continue
            parent, path = path, f"{path}/{part}"
            if path in _MAGIC:
                return os.path.join(path, *reversed(parts))
            place = self.locate(path) if is_touched else path
            is_touched = is_touched and (place != path or bool(mode_of(self.files + path)))
            if (parts or follows) and stat.S_ISLNK(mode_of(place)):
                if (links := links + 1) > MAX_LINKS:
                    raise failure(errno.ELOOP)
                target = self.seen(posix.readlink(place))
                path, is_touched = "" if target.startswith(os.sep) else parent, True
                parts += _parts(target)
        return path or os.sep

    def locate(self, path: str) -> str:
        """Return where on the disk a seen path is. For what the script has removed, nothing is there."""
        own = self.files + path
        mode = mode_of(own)
        if stat.S_ISLNK(mode) and (target := posix.readlink(own)).startswith(_STAND_IN + os.sep):
            return target[len(_STAND_IN) :]
        may_be_real = not mode or (stat.S_ISDIR(mode) and stat.S_ISDIR(mode_of(path)))
        return path if may_be_real and not self._removed.include(path) else own

    def is_changed(self, folder: str) -> bool:
        """Return whether a seen folder may have other entries than the real one."""
        return bool(mode_of(self.files + folder)) or self._removed.include(folder)

    def merged(self, folder: str, real_names: list[str]) -> list[str]:
        """Return the entries of a seen folder, given those at its place on the disk."""
        own = posix.listdir(self.files + folder) if mode_of(self.files + folder) else []
        names = dict.fromkeys([*real_names, *own])
        return [name for name in names if self.mode(os.path.join(folder, name))]

    def mode(self, path: str) -> int:
        """Return the mode of a seen path, or 0 if there is no such file."""
        return mode_of(self.locate(path))

    def writable(self, path: str, flags: int) -> str:
        """Return the place at which a seen path can be opened with ``flags``, after copying the real file if need be."""
        place, own = self.locate(path), self.files + path
        if not (mode := mode_of(place)):
            return self.vacant(path) if flags & os.O_CREAT else own
        if flags & os.O_CREAT and flags & os.O_EXCL:
            raise failure(errno.EEXIST)
        if place == own:
            return own
        if stat.S_ISDIR(mode):
            raise failure(errno.EISDIR)
        if not stat.S_ISREG(mode):
            raise CannotDivert(obstacle("device-or-pipe", path=path))
        if not posix.access(place, os.W_OK):
            raise failure(errno.EACCES)
        status = posix.stat(place)
        is_large = status.st_size > MAX_COPIED_BYTES
        if is_large and not flags & (os.O_TRUNC | os.O_APPEND):
            raise CannotDivert(obstacle("large-file", path=path))
        make_folders(os.path.dirname(own))
        remove_tree(own)
        if flags & os.O_TRUNC or is_large:  # a long log keeps only its size
            posix.close(posix.open(own, os.O_WRONLY | os.O_CREAT, stat.S_IMODE(mode) | 0o600))
            posix.truncate(own, 0 if flags & os.O_TRUNC else status.st_size)
        else:
            self._count(status.st_size)
            copy(place, own)
        return own

    def vacant(self, path: str) -> str:
        """Return the place at which a seen path can be created, or raise the error that creating it would."""
        if self.mode(path):
            raise failure(errno.EEXIST)
        self._prepare_parent(path)
        return self.files + path

    def remove(self, path: str) -> None:
        """Remove a seen path with all below it."""
        self._prepare_parent(path)
        if mode_of(path):
            self._removed.add(path)
        remove_tree(self.files + path)

    def link(self, source: str, target: str) -> None:
        """Give a seen file a second name."""
        place = self.locate(source)
        if stat.S_ISDIR(mode := posix.lstat(place).st_mode):
            raise failure(errno.EPERM)
        if self.holds(place):
            posix.link(place, self.vacant(target), follow_symlinks=False)
        else:
            _refer(place, mode, self.vacant(target))

    def rename(self, source: str, target: str) -> None:
        """Move a seen path to one that does not exist, or that is to be replaced."""
        self._prepare_parent(source)
        if target.startswith(source + os.sep):
            raise failure(errno.EINVAL)
        if self.locate(source) == source and stat.S_ISDIR(mode_of(source)):
            self._archived.add(target)
        for count, _ in enumerate(self._take(source)):
            if count > MAX_RENAMED:
                raise CannotDivert(obstacle("large-folder", path=source))
        self.remove(target)
        posix.rename(self.files + source, self.files + target)
        self.remove(source)

    def made(self, folder: str = "") -> Iterator[str]:
        """Yield the seen paths that the shadow has and the real file system lacks, each folder before its entries.

        A real folder that the script has renamed is left out, since it stays where it is.
        """
        for name in posix.listdir(self.files + folder) if mode_of(self.files) else ():
            path = f"{folder}/{name}"
            if self._archived.include(path):
                continue
            if not mode_of(path):
                yield path
            if stat.S_ISDIR(mode_of(self.files + path)):
                yield from self.made(path)

    def _take(self, path: str) -> Iterator[None]:
        """Give each real file at or below ``path`` a stand-in, and yield after each."""
        if self.locate(path) != path:
            return
        if stat.S_ISDIR(mode := posix.lstat(path).st_mode):
            make_folders(self.files + path)
            for name in posix.listdir(path):
                yield from self._take(os.path.join(path, name))
        else:
            _refer(path, mode, self.files + path)
        yield

    def _prepare_parent(self, path: str) -> None:
        parent = os.path.dirname(path)
        place = self.locate(parent)
        if not stat.S_ISDIR(posix.stat(place).st_mode):
            raise failure(errno.ENOTDIR)
        if not posix.access(place, os.W_OK):
            raise failure(errno.EACCES)
        make_folders(self.files + parent)


def failure(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def mode_of(place: str) -> int:
    """Return the mode of a path on the disk, without following a link, or 0 if there is no such file."""
    try:
        return posix.lstat(place).st_mode
    except OSError:
        return 0


def place_of(descriptor: int) -> str:
    """Return the path on the disk of an open file, even if it has been removed."""
    return without_remark(posix.readlink(f"/proc/self/fd/{descriptor}"))


def without_remark(target: str) -> str:
    """Return the path in a link of ``/proc``, which has a remark if the file has been removed."""
    return target[: -len(" (deleted)")] if target.endswith(" (deleted)") else target


def make_folders(place: str) -> None:
    if not mode_of(place := place.rstrip(os.sep)):
        make_folders(os.path.dirname(place))
        with contextlib.suppress(FileExistsError):  # another of the script's processes was faster
            posix.mkdir(place)


def remove_tree(place: str) -> None:
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if stat.S_ISDIR(posix.lstat(place).st_mode):
            for name in posix.listdir(place):
                remove_tree(os.path.join(place, name))
            posix.rmdir(place)
        else:
            posix.unlink(place)


def copy(source: str, target: str) -> None:
    """Copy a regular file with its mode and its times to a place where there is none."""
    with contextlib.ExitStack() as opened:
        opened.callback(posix.close, reading := posix.open(source, os.O_RDONLY))
        status = posix.fstat(reading)
        flags, mode = os.O_WRONLY | os.O_CREAT | os.O_EXCL, stat.S_IMODE(status.st_mode)
        opened.callback(posix.close, writing := posix.open(target, flags, mode))
        copy_contents(reading, writing)
        posix.utime(writing, ns=(status.st_atime_ns, status.st_mtime_ns))


def copy_contents(reading: int, writing: int) -> None:
    """Copy what a file has now, without moving the position of ``reading``."""
    size, done = posix.fstat(reading).st_size, 0
    while done < size and (data := posix.pread(reading, min(2**20, size - done), done)):
        done += posix.write(writing, data)


def _refer(real: str, mode: int, place: str) -> None:
    posix.symlink(posix.readlink(real) if stat.S_ISLNK(mode) else _STAND_IN + real, place)


def _parts(path: str) -> list[str]:
    """Return the parts of a path, the last one first."""
    return [part for part in reversed(path.split(os.sep)) if part not in ("", os.curdir)]
