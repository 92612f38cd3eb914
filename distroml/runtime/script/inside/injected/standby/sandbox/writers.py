"""Leads ``open`` and the native writers of libraries to the shadow, and keeps large saves from filling the disk."""

from __future__ import annotations

import _thread
import builtins
import contextlib
import fcntl
import functools
import io
import os
import posix
import shutil
from weakref import ref

from ... import callers
from ...line import obstacle
from ...workdir import events
from .. import natives
from .files import is_path
from .shadow import mode_of, place_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ...hooks.imports import Imports
    from .files import Files
    from .stay import Stay

    Function = Callable[..., Any]

MAX_KEPT_BYTES = 16 * 2**20
"""How much of a binary file is kept once the steps have begun. A script may read a small one back."""
MAX_APPENDED = 256
_WRITERS = {
    "cv2": {"imwrite": (0, "filename")},
    "pyarrow.parquet.core": {"ParquetWriter.__init__": (1, "where")},
    "torch.autograd.profiler": {"profile.export_chrome_trace": (1, "path")},
}
"""The native writers that a rehearsal gets past, each with the position and the name of its path. Any other ends it."""
_OPENER = 5
"""The position of ``opener`` among the arguments of ``open`` that follow the mode."""
_SAVE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC


class Writers:
    """The hooks on file objects and on libraries, and what they have noted during the present stay."""

    def __init__(self, stay: Stay, files: Files) -> None:
        self._stay, self._files = stay, files
        self.appended: dict[str, None] = {}
        """The seen paths that the setup has opened for appending."""
        self._opened: dict[int, tuple[ref[Any], str, int]] = {}
        self._batons: dict[int, int] = {}
        """The descriptor of the locked build folder, by the id of each ``FileBaton`` that is held."""

    def watch_libraries(self, imports: Imports) -> None:
        def watch(module: str, name: str, around: Function, *leading: Any) -> None:
            self._stay.patch_library(imports, module, name, functools.partial(around, *leading))

        for table, around in ((natives.READERS, self._reads), (_WRITERS, self._writes)):
            for module, functions in table.items():
                for name, where in functions.items():
                    watch(module, name, around, where)
        for module in ("numpy.lib.format", "numpy.lib._format_impl"):
            watch(module, "write_array", self._write_array)
        watch("torch.utils.file_baton", "FileBaton.try_acquire", self._take_baton)
        watch("torch.utils.file_baton", "FileBaton.release", self._release_baton)

    def install(self) -> None:
        stay, plain = self._stay, io.open
        self.appended = {}
        stay.patch(io, "open", self._open_descriptor)
        if builtins.open is plain:
            stay.patches.replace(builtins, "open", io.open)
        else:
            stay.patch(builtins, "open", self._open_descriptor)
        stay.patch(shutil, "copyfile", self._copyfile)

    def diversion(self, event: events.Event) -> Function | None:
        """Return what takes the place of ``open``, or of a library's function that saves or loads."""
        if event.mode:
            return self._open
        if event.kind == events.LOAD and event.name.startswith("safetensors"):
            return functools.partial(self._reads, (0, "filename"))
        return self._save if event.kind == events.SAVE else None

    def opened(self) -> list[tuple[Any, str, int]]:
        """Return the file objects that were opened for writing in the sandbox, each with its module and its thread."""
        entries = self._opened.copy().values()
        alive = [(weak(), module, thread) for weak, module, thread in entries]
        return [entry for entry in alive if entry[0] is not None]

    def _save(self, save: Function, /, *arguments: Any, **named: Any) -> Any:
        """Call a function like ``torch.save``. Once the steps have begun, it leaves an empty file."""
        where = 1, "f" if "f" in named else "filename"
        target = _argument(where, arguments, named)
        place = self._writable(target) if is_path(target) else self._place_of(target)
        if self._stay.is_discarding and self._stay.shadow.holds(place):
            if is_path(target):
                posix.close(posix.open(place, _SAVE, 0o666))
            return None
        if not is_path(target):
            return save(*arguments, **named)
        result = _call_with(save, where, place, arguments, named)
        if self._stay.shadow.holds(place) and mode_of(place) and place != target:
            self._stay.count(posix.stat(place).st_size)
        return result

    def _open(
        self, function: Function, /, file: Any, mode: Any = "r", *more: Any, **named: Any
    ) -> Any:
        named["opener"] = self._opener
        opened = function(file, mode, *more[:_OPENER], **named)
        self._note(opened, mode)
        return opened

    def _open_descriptor(
        self, function: Function, /, file: Any, mode: Any = "r", *more: Any, **named: Any
    ) -> Any:
        """Note the file objects that make no event, since ``os.open`` has made it."""
        opened = function(file, mode, *more, **named)
        if id(opened) not in self._opened:
            self._note(opened, mode)
        return opened

    def _opener(self, path: Any, flags: int) -> int:
        return int(self._files.call(self._files.open, posix.open, path, flags, 0o666))

    def _note(self, file: Any, mode: str) -> None:
        if not set(mode) & set("wax+"):
            return
        key, opened, stay = id(file), self._opened, self._stay
        module = os.path.splitext(os.path.basename(next(callers.files(), "")))[0]
        opened[key] = ref(file, lambda _: opened.pop(key, None)), module, _thread.get_ident()
        if not stay.shadow.holds(place := self._place_of(file)):
            return
        if "a" in mode and not stay.is_discarding and len(self.appended) < MAX_APPENDED:
            self.appended[stay.shadow.seen(place)] = None
        with contextlib.suppress(AttributeError):  # another library's kind of file
            self._meter(_raw_of(file), is_binary="b" in mode)

    def _meter(self, raw: Any, *, is_binary: bool) -> None:
        """Count what is written to a file in the shadow, and skip the rest of a large one once the steps have begun."""
        weak, write_to, descriptor = ref(raw), type(raw).write, raw.fileno()
        stay, shadow, seek, write_unowned = self._stay, self._stay.shadow, os.lseek, posix.write

        def write(data: Any) -> Any:
            if stay.is_active and stay.shadow is shadow:
                size = memoryview(data).nbytes
                may_skip = is_binary and stay.is_discarding
                if may_skip and seek(descriptor, 0, os.SEEK_CUR) + size > MAX_KEPT_BYTES:
                    seek(descriptor, size, os.SEEK_CUR)
                    return size
                stay.count(size)
            # The collector clears weak references before the last flush.
            return write_unowned(descriptor, data) if weak() is None else write_to(weak(), data)

        raw.write = write

    def _copyfile(self, function: Function, /, src: Any, dst: Any, **named: Any) -> Any:
        stay = self._stay
        size = os.path.getsize(src) if os.path.isfile(src) else 0
        if size > MAX_KEPT_BYTES and stay.shadow.holds(place := self._writable(dst)):
            if stay.is_discarding:
                posix.close(posix.open(place, _SAVE, 0o666))
                return dst
            self._stay.count(size)
        return function(src, dst, **named)

    def _write_array(
        self, write: Function, /, fp: Any, array: Any, *more: Any, **named: Any
    ) -> Any:
        if array.nbytes > MAX_KEPT_BYTES and self._stay.shadow.holds(self._place_of(fp)):
            if self._stay.is_discarding:
                return None
            self._stay.count(array.nbytes)
        return write(fp, array, *more, **named)

    def _reads(self, where: tuple[int, str], read: Function, /, *given: Any, **named: Any) -> Any:
        path = _argument(where, given, named)
        return _call_with(read, where, self._files.readable(path), given, named)

    def _writes(self, where: tuple[int, str], write: Function, /, *given: Any, **named: Any) -> Any:
        if not is_path(path := _argument(where, given, named)):
            return write(*given, **named)
        if "://" in os.fsdecode(path):
            self._stay.refuse(obstacle("remote-file", url=os.fsdecode(path)))
        return _call_with(write, where, self._writable(path), given, named)

    def _take_baton(self, try_acquire: Function, baton: Any, /) -> bool:
        """Take turns with other rehearsals at building an extension, through a lock that ends with its process."""
        with callers.Unseen(), contextlib.suppress(OSError):
            folder = os.open(os.path.dirname(baton.lock_file_path), os.O_RDONLY)
            self._batons[id(baton)] = folder
            fcntl.flock(folder, fcntl.LOCK_EX)
        if not (is_taken := bool(try_acquire(baton))):
            self._unlock(baton)
        return is_taken

    def _release_baton(self, release: Function, baton: Any, /) -> None:
        release(baton)
        self._unlock(baton)

    def _unlock(self, baton: Any) -> None:
        if (folder := self._batons.pop(id(baton), None)) is not None:
            os.close(folder)

    def _writable(self, given: Any) -> str:
        with self._stay.lock:
            return str(
                self._files.call(lambda _, path: self._files.writable(path, _SAVE), open, given)
            )

    def _place_of(self, file: Any) -> str:
        if events.status_of(file) is None:  # ``fileno`` would move a spooled file to the disk
            return ""
        try:
            return place_of(file.fileno())
        except (AttributeError, OSError, TypeError, ValueError):  # it is in memory
            return ""


def _raw_of(file: Any) -> Any:
    """Return the unbuffered file below a file object."""
    binary = getattr(file, "buffer", file)
    return getattr(binary, "raw", binary)


def _argument(where: tuple[int, str], arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
    return arguments[where[0]] if len(arguments) > where[0] else named.get(where[1])


def _call_with(
    function: Function,
    where: tuple[int, str],
    value: Any,
    given: tuple[Any, ...],
    named: dict[str, Any],
) -> Any:
    """Call a function with another value for one of its arguments."""
    position, name = where
    if len(given) > position:
        return function(*given[:position], value, *given[position + 1 :], **named)
    return function(*given, **({**named, name: value} if name in named else named))
