"""Mutes the files and streams that were open before the sandbox, and leads each descriptor to its real file afterwards."""

from __future__ import annotations

import contextlib
import fcntl
import gc
import io
import os
import posix
import stat
import sys
from typing import NamedTuple
from weakref import WeakSet

from ... import streams
from ...line import obstacle
from ...workdir import open_files
from ...workdir.open_files import number_of
from ...workdir.undo.versions import MAX_COPIED_BYTES
from ..guard.places import SHARED_MEMORY
from .shadow import copy_contents, place_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

    from .stay import Stay

MAX_HELD_BYTES = 2**20
"""The size at which the unseen output of a rehearsal is emptied."""
STANDARD = (1, 2)
_BUFFERED = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


class Descriptor(NamedTuple):
    number: int
    place: str
    flags: int
    status: os.stat_result

    @property
    def identity(self) -> tuple[int, int]:
        return self.status.st_dev, self.status.st_ino

    @property
    def is_named_file(self) -> bool:
        return stat.S_ISREG(self.status.st_mode) and self.status.st_nlink > 0

    @property
    def writes(self) -> bool:
        return bool(self.flags & os.O_ACCMODE)


def descriptors() -> list[Descriptor]:
    """Return the open descriptors of this process."""
    found = []
    for number in map(int, posix.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # that of the listing is closed by now
            flags = fcntl.fcntl(number, fcntl.F_GETFL)
            found.append(Descriptor(number, place_of(number), flags, posix.fstat(number)))
    return found


def identity_of(number: int) -> tuple[int, int]:
    """Return the device and the inode of an open file, or zeros if it is closed."""
    try:
        status = posix.fstat(number)
    except OSError:
        return 0, 0
    return status.st_dev, status.st_ino


def point(number: int, target: int) -> None:
    """Make the descriptor ``number`` refer to the open file of ``target``."""
    os.dup2(target, number, os.get_inheritable(number))


class Buffers:
    """The file objects of a process that may hold bytes which have not reached their descriptors."""

    def __init__(self) -> None:
        self._found: WeakSet[Any] = WeakSet()
        self._searched: set[tuple[int, tuple[int, int]]] = set()

    def of(self, wanted: Iterable[Descriptor], opened: Iterable[Any]) -> list[Any]:
        """Return the buffered file objects on some descriptors, and remember them. ``opened`` are some file objects."""
        recorded = open_files.current.files() if open_files.current is not None else []
        standard = sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__
        candidates = [*standard, *opened, *(file for file, _ in recorded), *self._found]
        keys = {(item.number, item.identity) for item in wanted if item.is_named_file}
        known = {*map(number_of, candidates), *STANDARD, *streams.log_descriptors}
        if any(key[0] not in known for key in keys - self._searched):  # the search is slow
            candidates += [item for item in gc.get_objects() if type(item) in _BUFFERED]
        self._searched = keys or self._searched
        numbers = {item.number for item in wanted}
        files = {
            id(file): file for file in candidates if _is_plain(file) and number_of(file) in numbers
        }
        self._found = WeakSet(files.values())
        return list(files.values())

    def forget_positions(self) -> None:
        """Have the files that ``of`` last returned ask for their positions, since a buffer trusts the one that it last knew."""
        for file in list(self._found):
            with contextlib.suppress(Exception):  # it may be closed, or a pipe
                getattr(file, "buffer", file).tell()


def flush(files: Iterable[Any]) -> None:
    """Flush these file objects, and those of the C library."""
    for file in files:
        with contextlib.suppress(Exception):  # the script's next write gets the error too
            file.flush()
    with contextlib.suppress(ImportError):
        import ctypes

        ctypes.CDLL(None).fflush(None)


class Muted:
    """The descriptors that lead to nameless files during a stay, in place of the script's outputs."""

    def __init__(self, stay: Stay) -> None:
        self._stay = stay
        self._originals: dict[tuple[int, int], int] = {}
        """A duplicate of each muted descriptor, by the identity of the file that has taken its place."""
        self._nameless_files: list[int] = []
        """The stand-ins stay open, or a new file could get the identity of one that the script has closed."""
        self.held: dict[tuple[int, int], int] = {}
        """The standard descriptors that lead to files which are never shown, by the identities of those."""
        self._bounded: list[Any] = []

    def outputs(self) -> list[Descriptor]:
        """Return the descriptors through which the script could reach a reader, other than connections and nameless pipes."""
        found = [item for item in descriptors() if item.writes and item.number]
        standard = [item for item in found if item.number in STANDARD]
        shown = {item.identity for item in standard if not self._is_held(item)}
        return [
            item
            for item in found
            if (item.identity in shown and item.place != os.devnull)
            or item.number in streams.log_descriptors
            or (self._is_output(item) and b" POSIX " not in locks_of(item.number))
        ]

    def mute(self, outputs: list[Descriptor]) -> None:
        for item in outputs:
            with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
                # Another thread may have closed it.
                opened.callback(os.close, original := os.dup(item.number))
                self._nameless_files.append(nameless := self._nameless(item, original))
                if identity_of(item.number) == identity_of(original) == item.identity:
                    self._originals[identity_of(nameless)] = os.dup(original)
                    point(item.number, nameless)
            if identity_of(item.number) == item.identity:
                self._stay.refuse(obstacle("open-output", path=item.place))

    def bound_held(self) -> None:
        """Keep the files small that take the output of a rehearsal, whose last traceback the worker reads."""
        self.held = {
            item.identity: item.number
            for item in descriptors()
            if item.number in STANDARD and self._is_held(item)
        }
        for stream in filter(None, (sys.__stdout__, sys.__stderr__)):
            if number_of(stream) in self.held.values():
                self._bounded.append(raw := getattr(stream.buffer, "raw", stream.buffer))
                raw.write = self._bounding(raw.write, raw.fileno())  # type: ignore[method-assign]

    def current(self) -> list[Descriptor]:
        """Return the descriptors that are muted or held, with the duplicates that the script has made of them."""
        return [item for item in descriptors() if item.identity in (*self._originals, *self.held)]

    def restore(self) -> None:
        for raw in self._bounded:
            vars(raw).pop("write", None)
        for item in self.current():
            if item.identity in self._originals:
                point(item.number, self._originals[item.identity])
        for number in (*self._originals.values(), *self._nameless_files):
            os.close(number)
        self._originals, self._nameless_files, self._bounded = {}, [], []

    def _bounding(self, write: Any, number: int) -> Any:
        held = self.held

        def write_bounded(data: Any) -> Any:
            with contextlib.suppress(OSError):
                if identity_of(number) in held and posix.fstat(number).st_size > MAX_HELD_BYTES:
                    posix.ftruncate(number, 0)
            return write(data)

        return write_bounded

    def _is_held(self, item: Descriptor) -> bool:
        return item.is_named_file and self._stay.is_in_program(item.place)

    def _is_output(self, item: Descriptor) -> bool:
        is_memory = item.place.startswith(SHARED_MEMORY + os.sep) and item.flags & os.O_RDWR
        is_named_pipe = stat.S_ISFIFO(item.status.st_mode) and item.place.startswith(os.sep)
        is_named = item.is_named_file or is_named_pipe
        return is_named and not is_memory and not self._stay.passes(item.place)

    def _nameless(self, item: Descriptor, original: int) -> int:
        """Return a file that stands in for an open one. Unlike ``/dev/null``, it can be synchronized, and has a position."""
        path = os.path.join(self._stay.shadow.top, "muted")
        flags = item.flags & (os.O_ACCMODE | os.O_APPEND) | os.O_CREAT | os.O_EXCL
        nameless = posix.open(path, flags, 0o600)
        posix.unlink(path)
        if item.is_named_file:
            if item.flags & os.O_RDWR and item.status.st_size <= MAX_COPIED_BYTES:
                copy_contents(original, nameless)
            posix.ftruncate(nameless, posix.fstat(original).st_size)
            os.lseek(nameless, os.lseek(original, 0, os.SEEK_CUR), os.SEEK_SET)
        return nameless


def _is_plain(file: Any) -> bool:
    """Return whether a file object is a buffer directly over a descriptor. Flushing a compressor would change its bytes."""
    with contextlib.suppress(AttributeError, ValueError):
        return type(file) in _BUFFERED and isinstance(
            getattr(file, "buffer", file), (*_BUFFERED, io.FileIO)
        )
    return False


def locks_of(number: int) -> bytes:
    """Return the kernel's list of a descriptor's locks. The process loses those marked POSIX with any descriptor of the file."""
    with contextlib.suppress(OSError), open(f"/proc/self/fdinfo/{number}", "rb") as file:
        return file.read().partition(b"lock:")[2]
    return b""
