"""The user's code, configuration and data files as this process has read them, by which later changes are recognized.

A file has a name that is the same wherever the script's folder is copied to.
"""

from __future__ import annotations

import binascii
import contextlib
import importlib.util
import io
import os
import re
import stat
import sys
import time
from importlib.machinery import SourceFileLoader

from . import callers
from .hooks.table import EDITS
from .line import FILE_CLOCK, STATE_SOCKET
from .workdir import events

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .hooks.wrappers import Call
    from .workdir.events import Event, Subscription

MAX_FILES, MAX_CONFIGURATIONS = 4096, 64
MAX_DATA_FILES, MAX_LOADED_VALUES = 256, 20_000
MAX_CONFIGURATION_BYTES = 256 * 1024
MAX_TEXT_BYTES = 16 * 2**20
"""The limit for all files together, beyond which only a file's checksum is kept."""
_SUFFIXES = (".py", ".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".conf", ".gin", ".jsonnet")
_NO_DATA = re.compile(r"^/(proc|sys|dev|etc|usr|lib\w*|run)/|/(\.|__pycache__/)|\.pyc?$")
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
        self._written: set[str] = set()
        self._unnamed: set[str] = set()
        """The paths of the written files that ``written`` has yet to name."""
        self._reading: list[Subscription] = []
        self.data: dict[str, bool] = {}
        """The paths of the other files that the setup has read, and whether the script has written each, then or later."""
        self.outputs: set[str] = set()
        """The paths that the setup has made or written."""
        self.loaded: set[tuple[str, object]] = set()
        """The names and the values of the numbers in the checkpoints that the setup has loaded."""
        self.environment = dict(os.environ)
        self.began_s = self.ended_s = time.time(), time.monotonic()
        """Both clocks at the beginning and at the end of the setup."""
        self.directory = os.getcwd()
        self.script = ""
        """The name of the file that Python was started with."""
        self.arguments = list(sys.argv)[1:]
        self._is_setting_up = True
        """Whether the script has yet to come to its loop, so that what it reads may be its configuration."""
        self._names: dict[str, str] = {}
        self.script_folder = self._folder = os.path.join(os.getcwd(), "")
        self._began_ns = self._text_bytes = self._configuration_count = 0

    def install(self) -> None:
        if os.path.isfile(script := sys.argv[0]) and not script.startswith("-"):
            # From 3.9 on, Python makes the script's path absolute, but does not normalize it.
            self._runs(os.path.join(os.getcwd(), script) if sys.version_info >= (3, 9) else script)
        self._reading = [
            events.subscribe(EDITS, [events.READ], self._reads, in_sandbox=True, samples=True)
        ]
        if STATE_SOCKET in os.environ:
            self._reading.append(events.subscribe(EDITS, [events.LOAD], after=self._has_loaded))
        changes = events.WRITE, events.SAVE, events.RENAME, events.MKDIR
        events.subscribe(EDITS, changes, self._writes, in_sandbox=True, samples=True)
        EDITS.observe(io, "open_code", self._opens_code)
        EDITS.steer(SourceFileLoader, "get_code", self._get_code)

    def end_setup(self) -> None:
        """Note that the script has come to its loop. What it reads from now on is no configuration."""
        if self._is_setting_up:
            self._is_setting_up, self.ended_s = False, (time.time(), time.monotonic())
        while self._reading:
            self._reading.pop().cancel()

    def note_data(self, path: str) -> None:
        """Count a file among the setup's ``data``, unless it is the system's, a library's or a cache's."""
        if len(self.data) >= MAX_DATA_FILES or callers.is_in_environment(path):
            return
        name = self.name_for(path)
        if not (
            _NO_DATA.search(path if name.startswith(os.pardir) else f"./{name}")
            or name in self.files
        ):
            self.data.setdefault(path, path in self.outputs)

    @property
    def written(self) -> set[str]:
        """The names of the files that the script has written, which are no edits."""
        while self._unnamed:  # naming a file at each write would slow a script that writes many
            if not callers.is_in_environment(path := self._unnamed.pop()):
                self._written.add(self.name_for(path))
        return self._written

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
        folders = [self.script_folder, *(entry for entry in sys.path if isinstance(entry, str))]
        for folder in folders:
            if name not in self.files and (
                source := _read(os.path.join(folder, name), is_code=True)
            ):
                self._add(name, source)

    def _runs(self, path: str) -> None:
        with contextlib.suppress(Exception):
            if not self.script:
                self.script_folder = os.path.join(os.path.dirname(os.path.abspath(path)), "")
                self.script = os.path.basename(path)
            self._note_code(self.name_for(path), path)

    def _get_code(self, get_code: Callable[..., Any], loader: Any, fullname: str | None) -> Any:
        path, source = getattr(loader, "path", None), None
        if isinstance(path, str) and not callers.is_library(path):
            with contextlib.suppress(Exception):
                source = self._note_code(self.name_for(path, fullname or ""), path)
        if source is not None and _may_have_old_bytecode(source.path):
            return loader.source_to_code(loader.get_data(path), path)
        return get_code(loader, fullname)

    def _note_code(self, name: str, path: str) -> Source | None:
        if (source := _read(path, is_code=True)) is None or not self._add(name, source):
            return None
        self._names[path] = name
        self._report(name, source)
        return source

    def _opens_code(self, call: Call) -> None:
        """Note the script of a spawned process, which ``runpy`` reads."""
        path = call.argument(0, "path")
        if callers.nearest_module() == "runpy" and self._is_setting_up and _is_users(path):
            self._runs(path)

    def _reads(self, event: Event) -> None:
        if _is_users(event.path) and event.path not in self._names:
            self._note_configuration(os.path.normpath(event.path))
        if event.path and STATE_SOCKET in self.environment:
            self.note_data(os.path.normpath(event.path))

    def _has_loaded(self, event: Event) -> None:
        waiting = [("", event.result)]
        for name, value in waiting:
            if type(value) is int or issubclass(type(value), float):
                self.loaded.add((name, value if type(value) is int else float(value)))
            elif type(value).__name__ == "Tensor" and not value.ndim and value.device.type == "cpu":
                self.loaded.add((name, value.item()))
            elif issubclass(type(value), dict) and len(waiting) < MAX_LOADED_VALUES:
                waiting += [item for item in dict.items(value) if type(item[0]) is str]
            elif type(value) is list and len(waiting) < MAX_LOADED_VALUES:
                waiting += [(name, item) for item in value[:MAX_CONFIGURATIONS]]

    def _writes(self, event: Event) -> None:
        is_real = self._is_setting_up or not callers.is_sandboxed
        if is_real and (self._is_setting_up or self.data):
            self._note_output(os.path.normpath(event.path))
        has_room = len(self._written) + len(self._unnamed) < MAX_FILES
        if has_room and is_real and event.path.endswith(_SUFFIXES):
            self._unnamed.add(event.path)

    def _note_output(self, path: str) -> None:
        if path in self.data:
            self.data[path] = True
        elif self._is_setting_up and len(self.outputs) < MAX_FILES:
            self.outputs.add(path)

    def _note_configuration(self, path: str) -> None:
        name = self.name_for(path)
        if name in self.files or self._configuration_count >= MAX_CONFIGURATIONS:
            return
        is_named = any(word.endswith(os.path.basename(path)) for word in self.arguments)
        is_near = not name.startswith(os.pardir) and "/." not in name
        if (is_named or is_near) and (source := _read(path, is_code=False)):
            self._configuration_count += self._add(name, source)

    def name_for(self, path: str, module: str = "") -> str:
        """Name a module's file by its place in its package, and any other relative to the script or the directory."""
        path, stem = os.path.abspath(path), module.replace(".", os.sep)
        if path.startswith(self.script_folder):
            return path[len(self.script_folder) :]
        for name in (f"{stem}.py", os.path.join(stem, "__init__.py")) if module else ():
            if path.endswith(os.sep + name):
                return name
        if path.startswith(self._folder):
            return os.path.join(os.curdir, path[len(self._folder) :])
        return os.path.relpath(path, self.script_folder)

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
        if self.name_for(source.path) in self.written:  # its name as a module may be another
            self.written.add(name)
        return name in self.written


def _is_users(path: str) -> bool:
    """Return whether a path may be that of the user's code or configuration."""
    return path.endswith(_SUFFIXES) and not callers.is_in_environment(path)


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
