"""A journal of a script's writes to an external folder, which is too large to scan and may be shared.

``workspace.external`` is the worker's side.
"""

from __future__ import annotations

import _thread
import contextlib
import json
import os
import sys

from .. import line

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from .save_files import SaveFiles

MAX_PATHS = 64
"""The journal's limit on files, on directories and on TensorBoard files. The oldest are dropped."""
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
        self._run = os.path.dirname(os.path.abspath(os.path.join(directory, line.FILES))) + os.sep
        # ``workspace.external.journals.Written`` explains these three.
        self._files: dict[str, int] = {}
        self._directories: dict[str, bool] = {}
        self._event_files: dict[str, None] = {}
        self._has_stepped = self._has_news = False
        self._outside: SaveFiles | None = None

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
        elif not appends and self._is_save_outside(path):
            self._add(self._files, path, 0)

    def end_save(self) -> None:
        """Record that what was written so far is finished: the script has made a step, or has declared a save."""
        self._has_stepped = True
        if not self._has_news or os.getpid() != self._pid:
            return
        self._has_news = False
        self._directories.clear()
        for path, modified_ns in self._files.copy().items():
            try:
                self._files[path] = (
                    modified_ns or os.stat(os.path.join(self._folder, path)).st_mtime_ns
                )
            except (OSError, ValueError):
                self._files.pop(path, None)
        self._store()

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
        """Return the absolute path, or "" for a descriptor or buffer, and in a fork such as a loader worker."""
        try:
            return os.path.abspath(os.fsdecode(target)) if os.getpid() == self._pid else ""
        except (TypeError, ValueError, OSError):
            return ""

    def _may_be_save(self, path: str) -> bool:
        # The run's directory, with this journal, may itself lie below the folder.
        is_inside = path.startswith(self._folder) and not path.startswith(self._path)
        return self._has_stepped and is_inside and "/__pycache__" not in path

    def _is_save_outside(self, path: str) -> bool:
        """Return whether a file outside of the folder is itself named like a save. Much else is written there."""
        is_own = path.startswith((self._folder, self._run)) or "/__pycache__" in path
        if not (self._has_stepped and path) or is_own:
            return False
        if self._outside is None:
            from .save_files import SaveFiles

            self._outside = SaveFiles(self._folder, self._run)
        name = os.path.join(self._folder, os.path.basename(path))
        return self._outside.may_be_save(path) and self._outside.is_named_like_one(name)

    def _add(self, table: dict[str, Any], path: str, value: object) -> None:
        if not path.isprintable():  # such as bytes that are not UTF-8
            return
        table.pop(path, None)
        table[path] = value
        for oldest in list(table)[:-MAX_PATHS]:
            table.pop(oldest, None)
        self._has_news = True
        self._store()

    def _store(self) -> None:
        # No lock: a signal handler may save while its own thread is in here.
        temporary = f"{self._path}.{_thread.get_ident()}"
        written = [self._files.copy(), self._directories.copy(), list(self._event_files)]
        with contextlib.suppress(OSError):
            with open(temporary, "w") as file:
                file.write(json.dumps(written))
            os.replace(temporary, self._path)
