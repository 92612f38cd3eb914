"""Records which files a script opens for writing, so that a recovery can flush and continue its logs.

Python has no list of open files, and its audit event does not give the file object, so ``open`` is wrapped: for recovery in
place as the interpreter starts, and otherwise once a script takes memory snapshots. The script gets the very object that it would get otherwise.
"""

from __future__ import annotations

import _thread
import builtins
import contextlib
import functools
import io
import os
import sys
from weakref import ref

from .. import callers
from ..imports import wrap
from ..in_place.shared_logs import SharedLogs

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any

MAX_LOGS = 32
"""The number of most recently appended-to paths that are remembered."""

current: OpenFiles | None = None
"""This process's record, if its job asks for recovery in place or it takes memory snapshots."""


class OpenFiles:
    """A record of the files that one process writes, held by weak references.

    Args:
        working_directory: returns the working directory's path as the script sees it.
        claims: a directory that the ranks of this node share, and that outlives their processes.
        is_external: the working directory is not the run's own, so other nodes and jobs may write there unnoticed.
    """

    def __init__(
        self, working_directory: Callable[[], str], claims: str, *, is_external: bool = False
    ) -> None:
        self.working_directory, self.claims = working_directory, claims
        self.is_external = is_external
        self.shared = SharedLogs(working_directory, claims, is_external=is_external)
        self.appended: dict[str, bool] = {}
        """The paths that were opened for appending, the latest last, each with whether only the main thread did that."""
        self.before_first_append: Callable[[str], None] = lambda path: None
        self.after_append: Callable[[Any, str], None] = lambda file, path: None
        self.moved: dict[str, str] = {}
        """The real paths that a restart has made and removed, each with the one that is opened instead."""
        self._files: dict[int, tuple[ref[Any], str]] = {}
        self._main = _thread.get_ident()

    def install(self) -> None:
        global current
        current = self
        builtins.open = io.open = _Recording(io.open, self)

    def watch_gzip(self, gzip: Any) -> None:
        """Record the file objects that the ``gzip`` module layers on top of a file."""

        def construct(init: Callable[..., None], file: Any, /, *more: Any, **named: Any) -> None:
            init(file, *more, **named)
            self.add(file, "gzip")

        def open_text(call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
            self.add(file := call(*arguments, **named), "gzip")
            return file

        wrap(getattr(gzip, "GzipFile", None), "__init__", construct)
        wrap(gzip, "open", open_text)

    def in_moved(self, given: Any) -> str:
        """Return the real path of ``given`` if it is in what has moved, and else "". Other names cost no I/O."""
        path = os.fsdecode(given)
        if not any(os.path.basename(new) in path for new in self.moved):
            return ""
        path = os.path.realpath(path)
        return path if moved_path(path, self.moved) != path else ""

    def is_main_thread(self) -> bool:
        return _thread.get_ident() == self._main

    def files(self) -> list[tuple[Any, str]]:
        """Return the file objects that still exist, each with the module that opened it."""
        entries = ((weak(), opener) for weak, opener in self._files.copy().values())
        return [(file, opener) for file, opener in entries if file is not None]

    def add(self, file: object, opener: str) -> None:
        """Record a file object if the main thread opened it. Other threads are not synchronized with steps."""
        if self.is_main_thread():
            key, files = id(file), self._files
            files[key] = ref(file, lambda _: files.pop(key, None)), opener

    def appends_to(self, path: str) -> None:
        """Record that the calling thread is about to open this real path for appending."""
        if path not in self.appended:
            self.before_first_append(path)
        self.appended[path] = self.appended.pop(path, True) and self.is_main_thread()
        for oldest in list(self.appended)[:-MAX_LOGS]:
            self.appended.pop(oldest, None)


def moved_path(path: str, moved: Mapping[str, str]) -> str:
    """Return where the real path ``path`` leads, given the files and folders that have moved."""
    for new in sorted(moved, key=len, reverse=True):
        if f"{path}/".startswith(f"{new}/"):
            return moved[new] + path[len(new) :]
    return path


def _stays(path: str, moved: Mapping[str, str]) -> bool:
    """Return whether a path in what has moved exists, or its folder has been left where it is, as a cache is."""
    folder = os.path.dirname(path)
    is_left = path not in moved and folder not in moved and os.path.isdir(folder)
    return is_left or os.path.lexists(path)


class _Recording:
    """A recording replacement for ``open``. Like the built-in, it pickles by name and is never bound."""

    def __init__(self, function: Callable[..., Any], record: OpenFiles) -> None:
        functools.update_wrapper(self, function)
        self.__module__ = "io"
        self._function, self._record = function, record

    def __reduce__(self) -> str:
        return "open"

    def __call__(self, file: Any, mode: Any = "r", *more: Any, **named: Any) -> Any:
        record = self._record
        if record.moved:
            with contextlib.suppress(Exception):  # a descriptor, or what open is about to refuse
                if path := record.in_moved(file):
                    file = file if _stays(path, record.moved) else moved_path(path, record.moved)
        if not isinstance(mode, str) or "r" in mode or callers.is_unseen():
            return self._function(file, mode, *more, **named)
        scratch, appended = None, ""
        with contextlib.suppress(Exception):  # a descriptor, or what open is about to refuse
            if "a" in mode:
                record.appends_to(appended := os.path.realpath(os.fsdecode(file)))
            if mode.strip("tb") in ("a", "w"):
                scratch = record.shared.divert(os.fsdecode(file), appends="a" in mode)
        opened = self._function(file if scratch is None else scratch, mode, *more, **named)
        if scratch is not None:
            binary = getattr(opened, "buffer", opened)
            getattr(binary, "raw", binary).name = os.fspath(file)
        with contextlib.suppress(Exception):  # native code has no frame
            record.add(opened, sys._getframe(1).f_globals.get("__name__", ""))
        if appended:
            record.after_append(opened, appended)
        return opened
