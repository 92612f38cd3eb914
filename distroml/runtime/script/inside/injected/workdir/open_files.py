"""Records which files a script opens for writing, so that a recovery can flush and continue its logs.

Python has no list of open files, so they are taken from the file events: for recovery in place as the interpreter starts, and
otherwise once a script takes memory snapshots.
"""

from __future__ import annotations

import _thread
import contextlib
import fcntl
import os
import stat
from weakref import ref

from .. import callers
from ..hooks.table import IN_PLACE, MEMORY
from ..in_place.shared_logs import SharedLogs
from ..line import JOINS
from . import events
from .moved import Moved

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .events import Event, Subscription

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
        self.moved = Moved()
        self._files: dict[int, tuple[ref[Any], str]] = {}
        self._main = _thread.get_ident()
        self._diversion: Subscription | None = None

    def install(self) -> None:
        global current
        current = self
        events.subscribe(MEMORY, [events.WRITE], self._opens, self._has_opened, samples=True)
        self.divert_shared_logs()

    def divert_shared_logs(self) -> None:
        """Keep a replacement process from writing into the logs of survivors, until it has caught up."""

        def divert(event: Event) -> None:
            if self.shared.has_ended and self._diversion is not None:
                self._diversion.cancel()
            elif event.mode.strip("tb") in ("a", "w"):
                with contextlib.suppress(OSError):  # ``open`` is about to refuse the path too
                    event.instead = self.shared.divert(event.path, appends="a" in event.mode)

        def restore_name(event: Event) -> None:
            if type(event.instead) is int:
                binary = getattr(event.result, "buffer", event.result)
                getattr(binary, "raw", binary).name = os.fspath(event.given)

        if JOINS in os.environ and self._diversion is None:
            self._diversion = events.subscribe(
                IN_PLACE, [events.WRITE], divert, restore_name, steers=True, is_first=True
            )

    def watch_gzip(self, gzip: Any) -> None:
        """Record the file objects that the ``gzip`` module layers on top of a file."""
        kind = getattr(gzip, "GzipFile", None)
        MEMORY.observe(kind, "__init__", after=lambda call: self.add(call.argument(0), "gzip"))
        MEMORY.observe(gzip, "open", after=lambda call: self.add(call.result, "gzip"))

    def _opens(self, event: Event) -> None:
        if "a" in event.mode:
            self.appends_to(event.real)

    def _has_opened(self, event: Event) -> None:
        if event.mode and "r" not in event.mode:
            self.add(event.result, callers.nearest_module())
            if "a" in event.mode:
                self.after_append(event.result, event.real)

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


def writers() -> dict[int, str]:
    """Return the path of each regular file that this process has open for writing, by descriptor."""
    found = {}
    for number in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # that of the listing is closed by now
            status, flags = os.fstat(number), fcntl.fcntl(number, fcntl.F_GETFL)
            if flags & os.O_ACCMODE and stat.S_ISREG(status.st_mode) and status.st_nlink:
                found[number] = os.readlink(f"/proc/self/fd/{number}")
    return found


def number_of(file: Any) -> int:
    try:
        return int(file.fileno())
    except Exception:  # it is closed, or has none
        return -1
