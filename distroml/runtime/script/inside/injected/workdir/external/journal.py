"""A journal of a script's writes, from which its worker knows the saves in a folder that it does not scan."""

from __future__ import annotations

import _thread
import contextlib
import json
import os
import time

from ... import callers, line
from ...hooks.table import SAVES
from .. import events

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from ..events import Event
    from ..save_files import SaveFiles

recent_files = callers.load_alone("workspace", "external", "recent_files.py")
EARLY, UNFINISHED = recent_files.EARLY, recent_files.UNFINISHED
MAX_VERDICTS = 256
RECHECK_S = 0.5
"""How often a save that is written in the background is looked at again."""
_WITHOUT_DIGITS = str.maketrans("", "", "0123456789")
_ALIKE_DIGITS = str.maketrans("12346789", "0" * 8)  # not 5, which ends the suffix of HDF5


class Journal:
    """A write-ahead record of the paths that this process wrote most recently.

    ``workspace.external.journals`` reads it. The files are in shared memory, because a script may write thousands in a
    second. The rest changes rarely, and is a JSON file.
    """

    def __init__(self, directory: str, folder: str) -> None:
        self._folder, self._pid = os.path.join(folder, ""), os.getpid()
        self._path = os.path.abspath(os.path.join(directory, line.JOURNALS, str(self._pid)))
        self._own_files = os.path.abspath(os.path.join(directory, line.FILES))
        self._files = recent_files.RecentFiles(self._path + recent_files.SUFFIX)
        self._directories: dict[str, bool] = {}
        self._event_files: dict[str, None] = {}
        self._running: set[object] = set()
        self._has_stepped = self._has_news = self._is_overdue = False
        self._due_s, self._is_launched = 0.0, line.LAUNCHER in os.environ
        self._rules: SaveFiles | None = None
        self._verdicts: dict[str, bool] = {}
        """Whether a path is named like a save, by the path with all digits made alike."""

    def install(self) -> None:
        kinds = events.WRITE, events.SAVE, events.RENAME
        events.subscribe(SAVES, kinds, self._writes, samples=True)
        events.subscribe(SAVES, [events.MKDIR], self._makes, samples=True)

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
        with callers.Unseen():
            self._finish_files()
            if self._directories:
                self._directories.clear()
                self._store()

    def _finish_files(self) -> None:
        still_open = self._open_saves()
        self._has_news = bool(still_open)
        self._due_s = time.monotonic() + RECHECK_S if still_open else 0.0
        for path in self._files.with_state(EARLY):
            self._files.drop(path)
        for path in self._files.with_state(UNFINISHED):
            if path not in still_open:
                try:
                    self._files.finish(path, os.stat(os.path.join(self._folder, path)).st_mtime_ns)
                except OSError:
                    self._files.drop(path)

    def _writes(self, event: Event) -> None:
        """Record that a file is about to be written, if it may be a checkpoint or TensorBoard file."""
        path = os.path.normpath(event.path)
        if not (event.path and path.isprintable()) or os.getpid() != self._pid:
            return
        if ".tfevents." in path and ".tfevents." in os.path.basename(path):
            if path not in self._event_files:
                self._add(self._event_files, path, None)
        elif event.flags & os.O_APPEND:
            return
        elif self._may_be_save(path):
            self._files.add(path[len(self._folder) :], UNFINISHED)
        elif (self._has_stepped or self._is_launched) and self._is_named_like_a_save(path):
            self._files.add(path, UNFINISHED if self._has_stepped else EARLY)
        else:
            return
        self._has_news, self._due_s = True, 0.0

    def _open_saves(self) -> set[str]:
        """Return the unfinished saves that this process is still writing, as a thread in the background does."""
        saves = {
            os.path.realpath(absolute): path
            for path in self._files.with_state(UNFINISHED)
            if self._is_named_like_a_save(absolute := os.path.join(self._folder, path))
        }
        if not saves:
            return set()
        from ..save_files import open_for_writing

        return {saves[path] for path in open_for_writing("self") if path in saves}

    def _makes(self, event: Event) -> None:
        path = os.path.normpath(event.path)
        parent, name = os.path.split(path)
        series = name.translate(_WITHOUT_DIGITS)
        if series == name or not (self._may_be_save(path) and path.isprintable()):
            return
        from ..save_files import names

        save = names.numbered(path[len(self._folder) :])
        is_save = save is not None and self._folder + save.path == path
        if is_save and os.getpid() == self._pid and not os.path.lexists(path):
            with contextlib.suppress(OSError), callers.Unseen(), os.scandir(parent) as others:
                is_first = all(entry.name.translate(_WITHOUT_DIGITS) != series for entry in others)
                self._add(self._directories, save.path, is_first)
                self._has_news, self._due_s = True, 0.0

    def _may_be_save(self, path: str) -> bool:
        return self._has_stepped and path.startswith(self._folder) and "/__pycache__" not in path

    def _is_named_like_a_save(self, path: str) -> bool:
        """Return whether a file is itself named like a save. Much else is written outside of the folder, or before a step."""
        key = path.translate(_ALIKE_DIGITS)
        if (verdict := self._verdicts.get(key)) is None:
            if len(self._verdicts) >= MAX_VERDICTS:
                self._verdicts.clear()
            verdict = self._verdicts[key] = self._judge(path)
        return verdict

    def _judge(self, path: str) -> bool:
        if "/__pycache__" in path or "/.cache/" in path:
            return False
        if self._rules is None:
            from ..save_files import SaveFiles

            self._rules = SaveFiles(self._folder, self._own_files)
        inside = path if path.startswith(self._folder) else self._folder + os.path.basename(path)
        return self._rules.is_named_like_one(inside) and self._rules.may_be_save(path)

    def _add(self, table: dict[str, Any], path: str, value: object) -> None:
        table.pop(path, None)
        table[path] = value
        for oldest in list(table)[: -recent_files.MAX_PATHS]:
            table.pop(oldest, None)
        self._store()

    def _store(self) -> None:
        # No lock: a signal handler may save while its own thread is in here.
        temporary = f"{self._path}.{_thread.get_ident()}"
        written = [self._directories.copy(), list(self._event_files), len(self._running)]
        with contextlib.suppress(OSError), callers.Unseen():
            with open(temporary, "w") as file:
                file.write(json.dumps(written))
            os.replace(temporary, self._path + ".json")
