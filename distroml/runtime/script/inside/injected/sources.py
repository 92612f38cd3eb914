"""The user's code and configuration files as this process has read them, by which later edits are recognized.

A file has a name that is the same wherever the script's folder is copied to.
"""

from __future__ import annotations

import binascii
import contextlib
import importlib.util
import os
import stat
import sys
import time
from importlib.machinery import SourceFileLoader

from . import callers
from .imports import wrap
from .line import FILE_CLOCK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

MAX_FILES, MAX_CONFIGURATIONS = 4096, 64
MAX_CONFIGURATION_BYTES = 256 * 1024
MAX_TEXT_BYTES = 16 * 2**20
"""The limit for all files together, beyond which only a file's checksum is kept."""
_SUFFIXES = (".py", ".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".conf", ".gin", ".jsonnet")
_stat = os.stat  # the fence replaces it


class Source:
    """One file as it was read."""

    def __init__(self, path: str, text: bytes, changed_ns: int, *, is_code: bool) -> None:
        self.path, self.text, self.is_code = path, text, is_code
        self.checksum = binascii.crc32(text)
        self.changed_ns, self.read_ns = changed_ns, time.clock_gettime_ns(FILE_CLOCK)


class Sources:
    """The record of one process. It never fails the script.

    Args:
        tell: sends a message to the worker.
    """

    def __init__(self, tell: Callable[..., None]) -> None:
        self._tell = tell
        self.files: dict[str, Source] = {}
        self.written: set[str] = set()
        """The names of the files that the script has written, which are no edits."""
        self.script = ""
        """The name of the file that Python was started with."""
        self.arguments = list(sys.argv)[1:]
        self.is_setting_up = True
        """Whether the script has yet to come to its loop, so that what it reads may be its configuration."""
        self._names: dict[str, str] = {}
        self._script_folder = self._folder = os.path.join(os.getcwd(), "")
        self._began_ns = self._text_bytes = self._configuration_count = 0

    def install(self) -> None:
        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            if event == "open":
                self._opens(arguments[0], is_written=bool(arguments[2] & os.O_ACCMODE))
            elif event == "os.rename":
                self._opens(arguments[1], is_written=True)
            elif event == "cpython.run_file":
                self._runs(arguments[0])

        sys.addaudithook(on_event)  # permanent, and a bound method would cost twice as much
        wrap(SourceFileLoader, "get_code", self._get_code)

    def begin(self) -> None:
        """Report the code that has been read, and all later code. A standby process calls this when it is released."""
        self._began_ns = time.clock_gettime_ns(FILE_CLOCK)
        for name, source in self.files.copy().items():
            self._report(name, source)

    def name_of(self, path: str) -> str:
        """Return the name of the file with this ``co_filename``, or an empty string for that of a library."""
        return self._names.get(path, "")

    def is_fresh(self, name: str) -> bool:
        """Return whether a file was newer than this process when it was read, so that the script may have generated it."""
        return name in self.files and self.files[name].changed_ns > self._began_ns

    def edited(self) -> list[str]:
        """Return the paths of the code that is no longer as it was read."""
        return [
            source.path
            for name, source in self.files.copy().items()
            if source.is_code and name not in self.written
            if getattr(_read(source.path, is_code=True), "checksum", None) != source.checksum
        ]

    def look_up(self, name: str) -> None:
        """Read the code that the script has yet to import under this name, if there is any."""
        folders = [self._script_folder, *(entry for entry in sys.path if isinstance(entry, str))]
        for folder in folders:
            if name not in self.files and (
                source := _read(os.path.join(folder, name), is_code=True)
            ):
                self._add(name, source)

    def _runs(self, path: str) -> None:
        with contextlib.suppress(Exception):
            if not self.script:
                self._script_folder = os.path.join(os.path.dirname(os.path.abspath(path)), "")
                self.script = os.path.basename(path)
            self._note_code(self._name(path), path)

    def _get_code(self, get_code: Callable[..., Any], loader: Any, fullname: str | None) -> Any:
        path, source = getattr(loader, "path", None), None
        if isinstance(path, str) and not callers.is_library(path):
            with contextlib.suppress(Exception):
                source = self._note_code(self._name(path, fullname or ""), path)
        if source is not None and _may_have_old_bytecode(source.path):
            return loader.source_to_code(loader.get_data(path), path)
        return get_code(loader, fullname)

    def _note_code(self, name: str, path: str) -> Source | None:
        if (source := _read(path, is_code=True)) is None or not self._add(name, source):
            return None
        self._names[path] = name
        self._report(name, source)
        return source

    def _opens(self, given: object, *, is_written: bool) -> None:
        if not (is_written or self.is_setting_up) or not isinstance(given, (str, os.PathLike)):
            return
        with contextlib.suppress(Exception):
            path = os.fsdecode(given)
            if (
                not path.endswith(_SUFFIXES)
                or (callers.is_own_work() if self.is_setting_up else callers.is_unseen())
                or callers.is_in_environment(path)
            ):
                return
            if is_written:
                if len(self.written) < MAX_FILES:
                    self.written.add(self._name(path))
            elif sys._getframe(2).f_globals.get("__name__") == "runpy":  # as in a spawned process
                self._runs(path)
            elif path not in self._names:
                self._note_configuration(os.path.abspath(path))

    def _note_configuration(self, path: str) -> None:
        name = self._name(path)
        if name in self.files or self._configuration_count >= MAX_CONFIGURATIONS:
            return
        is_named = any(word.endswith(os.path.basename(path)) for word in self.arguments)
        is_near = not name.startswith(os.pardir) and "/." not in name
        if (is_named or is_near) and (source := _read(path, is_code=False)):
            self._configuration_count += self._add(name, source)

    def _name(self, path: str, module: str = "") -> str:
        """Name a module's file by its place in its package, and any other relative to the script or the directory."""
        path, stem = os.path.abspath(path), module.replace(".", os.sep)
        if path.startswith(self._script_folder):
            return path[len(self._script_folder) :]
        for name in (f"{stem}.py", os.path.join(stem, "__init__.py")) if module else ():
            if path.endswith(os.sep + name):
                return name
        if path.startswith(self._folder):
            return os.path.join(os.curdir, path[len(self._folder) :])
        return os.path.relpath(path, self._script_folder)

    def _add(self, name: str, source: Source) -> bool:
        if (known := self.files.get(name)) is None and len(self.files) >= MAX_FILES:
            return False
        self._text_bytes -= len(known.text) if known else 0
        if self._text_bytes + len(source.text) > MAX_TEXT_BYTES:
            source.text = b""
        self._text_bytes += len(source.text)
        self.files[name] = source
        return True

    def _report(self, name: str, source: Source) -> None:
        if self._began_ns and source.is_code and not self._has_written(name, source):
            is_fresh = self.is_fresh(name)
            self._tell(
                "Imported", name, source.checksum, source.changed_ns, source.read_ns, is_fresh
            )

    def _has_written(self, name: str, source: Source) -> bool:
        if self._name(source.path) in self.written:  # its name as a module may be another
            self.written.add(name)
        return name in self.written


def _read(path: str, *, is_code: bool) -> Source | None:
    try:
        status = _stat(path)
        most_bytes = MAX_TEXT_BYTES if is_code else MAX_CONFIGURATION_BYTES
        if not stat.S_ISREG(status.st_mode) or status.st_size > most_bytes:
            return None
        with callers.Unseen(), open(path, "rb") as file:
            return Source(os.path.abspath(path), file.read(), status.st_ctime_ns, is_code=is_code)
    except (OSError, ValueError):
        return None


def _may_have_old_bytecode(path: str) -> bool:
    """Return whether Python would take bytecode that is older than the file, as after an edit that keeps size and second."""
    try:
        with callers.Unseen(), open(importlib.util.cache_from_source(path), "rb") as file:
            header, cached, status = file.read(16), os.fstat(file.fileno()), _stat(path)
    except (OSError, NotImplementedError):
        return False
    numbers = int(status.st_mtime) % 2**32, status.st_size
    is_taken = header[8:] == b"".join(number.to_bytes(4, "little") for number in numbers)
    return is_taken and cached.st_ctime_ns < status.st_ctime_ns
