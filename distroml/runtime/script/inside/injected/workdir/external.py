"""A journal of a script's writes to an external folder, which is too large to scan and may be shared.

``workspace.external`` is the worker's side.
"""

from __future__ import annotations

import _thread
import contextlib
import json
import os
import sys
import time

from .. import callers, line

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from .save_files import SaveFiles

MAX_PATHS = 64
"""The journal's limit on files, on directories and on TensorBoard files. The oldest are dropped."""
RECHECK_S = 0.5
"""How often a save that is written in the background is looked at again."""
_WITHOUT_DIGITS = str.maketrans("", "", "0123456789")


def settings(directory: str) -> dict[str, str]:
    """Return the real paths of an external working directory (``folder``) and of its backups (``originals``).

    The result is empty if the run has its own working directory. ``directory`` is the program directory.
    """
    try:
        with open(os.path.join(directory, line.EXTERNAL), "rb") as file:
            return dict(json.load(file))
    except OSError:
        return {}


def own_file(name: str) -> str:
    """Return the path for a file that DistroML writes: in the working directory, unless that is external.

    In an external directory it would be in the user's way, and another run would mistake it for its own.
    """
    directory = os.environ.get(line.DIRECTORY, "")
    is_external = directory and settings(directory)
    return os.path.normpath(os.path.join(directory, line.FILES, name)) if is_external else name


class Journal:
    """A write-ahead record of the paths that this process wrote most recently. It never fails the script."""

    def __init__(self, directory: str, folder: str) -> None:
        self._folder, self._pid = os.path.join(folder, ""), os.getpid()
        self._path = os.path.abspath(os.path.join(directory, line.JOURNALS, f"{self._pid}.json"))
        self._own_files = os.path.abspath(os.path.join(directory, line.FILES))
        # ``workspace.external.journals.Written`` explains these five.
        self._files: dict[str, int] = {}
        self._directories: dict[str, bool] = {}
        self._event_files: dict[str, None] = {}
        self._early: dict[str, None] = {}
        self._running: set[object] = set()
        self._has_stepped = self._has_news = self._is_overdue = False
        self._due_s = 0.0
        self._rules: SaveFiles | None = None

    def install(self) -> None:
        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            if event == "open" and arguments[2] & os.O_ACCMODE:
                self.writes(arguments[0], appends=bool(arguments[2] & os.O_APPEND))
            elif event == "os.rename":
                self.writes(arguments[1])
            elif event == "os.mkdir":
                self._makes(arguments[0])

        sys.addaudithook(on_event)

    def writes(self, given: Any, *, appends: bool = False) -> None:
        """Record that the file at path ``given`` is about to be written, if it may be a checkpoint or TensorBoard file."""
        path = self._absolute(given)
        if ".tfevents." in os.path.basename(path):
            if path not in self._event_files:
                self._add(self._event_files, path, None)
        elif not appends and self._may_be_save(path):
            self._add(self._files, path[len(self._folder) :], 0)
        elif not appends and self._has_stepped and self._is_named_like_a_save(path):
            self._add(self._files, path, 0)
        elif not appends and line.LAUNCHER in os.environ and self._is_named_like_a_save(path):
            self._add(self._early, path, None)

    def is_running(self, call: object, is_running: bool) -> None:
        """Record whether ``call`` is writing a save. Until all have ended, a step does not finish their files."""
        (self._running.add if is_running else self._running.discard)(call)
        if os.getpid() == self._pid:
            self._store()
        if self._is_overdue and not self._running:  # the next save may begin before the next step
            self.end_save()

    def end_save(self) -> None:
        """Record that what was written so far is finished: the script has made a step, or has declared a save."""
        self._has_stepped, self._is_overdue = True, bool(self._running)
        if not self._has_news or self._running or os.getpid() != self._pid:
            return
        if time.monotonic() < self._due_s:
            return
        still_open = self._open_saves()
        self._has_news = bool(still_open)
        self._due_s = time.monotonic() + RECHECK_S if still_open else 0.0
        self._early.clear()
        self._directories.clear()
        for path, modified_ns in self._files.copy().items():
            if path in still_open:
                continue
            try:
                self._files[path] = (
                    modified_ns or os.stat(os.path.join(self._folder, path)).st_mtime_ns
                )
            except (OSError, ValueError):
                self._files.pop(path, None)
        self._store()

    def _open_saves(self) -> set[str]:
        """Return the unfinished saves that this process is still writing, as a thread in the background does."""
        unfinished = (path for path, at_ns in self._files.copy().items() if not at_ns)
        saves = {
            os.path.realpath(absolute): path
            for path in unfinished
            if self._is_named_like_a_save(absolute := os.path.join(self._folder, path))
        }
        if not saves:
            return set()
        from .save_files import open_for_writing

        return {saves[path] for path in open_for_writing("self") if path in saves}

    def _makes(self, target: Any) -> None:
        path = self._absolute(target)
        if not self._may_be_save(path) or os.path.lexists(path):
            return
        parent, name = os.path.split(path)
        series = name.translate(_WITHOUT_DIGITS)
        if series != name:
            with contextlib.suppress(OSError, ValueError), os.scandir(parent) as others:
                is_first = all(entry.name.translate(_WITHOUT_DIGITS) != series for entry in others)
                self._add(self._directories, path[len(self._folder) :], is_first)

    def _absolute(self, target: Any) -> str:
        """Return the absolute path, or "" for a descriptor or buffer, for DistroML's own writes, and in a fork."""
        try:
            is_script = os.getpid() == self._pid and not callers.is_unseen()
            return os.path.abspath(os.fsdecode(target)) if is_script else ""
        except (TypeError, ValueError, OSError):
            return ""

    def _may_be_save(self, path: str) -> bool:
        # The run's directory, with this journal, may itself lie below the folder.
        is_inside = path.startswith(self._folder) and not path.startswith(self._path)
        return self._has_stepped and is_inside and "/__pycache__" not in path

    def _is_named_like_a_save(self, path: str) -> bool:
        """Return whether a file is itself named like a save. Much else is written outside of the folder, or before a step."""
        is_cache = "/__pycache__" in path or "/.cache/" in path
        if not path or is_cache or path.startswith(self._path):
            return False
        if self._rules is None:
            from .save_files import SaveFiles

            self._rules = SaveFiles(self._folder, self._own_files)
        inside = path if path.startswith(self._folder) else self._folder + os.path.basename(path)
        return self._rules.may_be_save(path) and self._rules.is_named_like_one(inside)

    def _add(self, table: dict[str, Any], path: str, value: object) -> None:
        if not path.isprintable():  # such as bytes that are not UTF-8
            return
        table.pop(path, None)
        table[path] = value
        for oldest in list(table)[:-MAX_PATHS]:
            table.pop(oldest, None)
        self._has_news, self._due_s = True, 0.0
        self._store()

    def _store(self) -> None:
        # No lock: a signal handler may save while its own thread is in here.
        temporary = f"{self._path}.{_thread.get_ident()}"
        tables = self._files.copy(), self._directories.copy(), list(self._event_files)
        written = [*tables, list(self._early), len(self._running)]
        with contextlib.suppress(OSError):
            with open(temporary, "w") as file:
                file.write(json.dumps(written))
            os.replace(temporary, self._path)
