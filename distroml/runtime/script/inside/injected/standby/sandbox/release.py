"""Makes real what a script needs of its shadow when it leaves the sandbox. Nothing real is overwritten, truncated or deleted.

It works through ``open`` and ``os``, so the guards of a restart see these changes as those of a restart's setup.
"""

from __future__ import annotations

import contextlib
import gc
import gzip
import io
import os
import posix
import stat
import threading

from ...workdir import open_files
from ...workdir.open_files import number_of
from .descriptors import identity_of, point
from .shadow import copy, copy_contents, make_folders, mode_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container, Iterable
    from typing import Any

    from .descriptors import Descriptor
    from .shadow import Shadow


class Setup:
    """A copy of the new files and folders in a shadow, as they are when the script's setup ends."""

    def __init__(self, shadow: Shadow) -> None:
        self._top = os.path.join(shadow.top, "setup")
        self._made: list[tuple[str, int, str]] = []
        """The path and the mode of each, with the target of a link, or the real file of which it is another name."""
        for path in shadow.made():
            with contextlib.suppress(FileNotFoundError):  # a child process has removed it
                self._made.append(self._keep(shadow, path))

    def create(self) -> None:
        """Create those that still do not exist."""
        for path, mode, other in self._made:
            if mode_of(path) or not os.path.isdir(os.path.dirname(path)):
                continue
            with contextlib.suppress(FileExistsError):  # another rank was faster
                if stat.S_ISDIR(mode):
                    os.mkdir(path, stat.S_IMODE(mode))
                elif stat.S_ISLNK(mode):
                    os.symlink(other, path)
                elif other:
                    with contextlib.suppress(OSError):  # the job may have removed it
                        os.link(other, path)
                elif stat.S_ISREG(mode):
                    self._create_file(path, stat.S_IMODE(mode))

    def _keep(self, shadow: Shadow, path: str) -> tuple[str, int, str]:
        mode = posix.lstat(place := shadow.locate(path)).st_mode
        if not shadow.holds(place):
            return path, mode, place
        if stat.S_ISREG(mode):
            make_folders(os.path.dirname(self._top + path))
            copy(place, self._top + path)
        return path, mode, posix.readlink(place) if stat.S_ISLNK(mode) else ""

    def _create_file(self, path: str, mode: int) -> None:
        with contextlib.ExitStack() as opened:
            opened.callback(os.close, reading := os.open(self._top + path, os.O_RDONLY))
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            opened.callback(os.close, writing := os.open(path, flags, mode))
            copy_contents(reading, writing)


def lead(shadow: Shadow, diverted: list[Descriptor], opened: list[tuple[Any, str, int]]) -> None:
    """Point the descriptors that write in the shadow at the ends of their real files, and tell ``OpenFiles`` of them.

    Args:
        opened: file objects, each with the module and the thread that opened it.
    """
    paths: dict[int, tuple[str, int]] = {}
    targets: dict[tuple[tuple[int, int], int], int] = {}
    with contextlib.ExitStack() as temporary:
        for item in diverted:
            # The rank's streams have just replaced a standard descriptor that the script had led to its log.
            if identity_of(item.number) != item.identity and item.number > 2:
                continue
            flags = item.flags & (os.O_ACCMODE | os.O_APPEND)
            paths[item.number] = path = shadow.seen(item.place), flags
            if (item.identity, flags) not in targets:  # duplicates share their position
                targets[item.identity, flags] = _open_at_end(*path)
                temporary.callback(os.close, targets[item.identity, flags])
            point(item.number, targets[item.identity, flags])
    if open_files.current is not None:
        _tell(open_files.current, paths, opened)


def _tell(
    record: open_files.OpenFiles,
    paths: dict[int, tuple[str, int]],
    opened: list[tuple[Any, str, int]],
) -> None:
    files = [entry for entry in opened if number_of(entry[0]) in paths]
    for file, module, thread in files:
        if thread == threading.main_thread().ident:
            record.add(file, module)
        path, flags = paths[number_of(file)]
        if flags & os.O_APPEND:
            record.after_append(file, path)
    if any(module == "gzip" for _, module, _ in files):
        for file in _compressors(paths):
            record.add(file, "gzip")


def note_appends(paths: Iterable[str]) -> None:
    """Tell ``OpenFiles`` of the logs to which the setup has appended."""
    for path in paths:
        if open_files.current is not None and os.path.isfile(path):
            open_files.current.appends_to(path)


def _open_at_end(path: str, flags: int) -> int:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    if (record := open_files.current) is not None:
        if appends := bool(flags & os.O_APPEND):
            record.appends_to(path)
        if not flags & os.O_RDWR and (scratch := record.shared.divert(path, appends=appends)):
            return scratch
    descriptor = os.open(path, flags | os.O_CREAT, 0o666)
    os.lseek(descriptor, 0, os.SEEK_END)
    return descriptor


def _compressors(numbers: Container[int]) -> list[Any]:
    """Return the gzip files on these descriptors, and then the text files on those."""
    files = [item for item in gc.get_objects() if type(item) in (gzip.GzipFile, io.TextIOWrapper)]
    files = [file for file in files if number_of(file) in numbers]
    inner = [file for file in files if type(file) is gzip.GzipFile]
    return [*inner, *(file for file in files if getattr(file, "buffer", None) in inner)]
