"""The policy that lists which files and folders a process makes, from its first line on. ``ownership`` reads the lists.

The undo log cannot tell that, since it begins at the first snapshot and forgets all but the last two intervals.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import time

from .... import callers, line
from ....hooks.table import UNDO
from ... import events

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from ...events import Event

    Row = tuple[str, str, int, int]
    """A kind and a real path. For ``ALIKE`` it is a shape, with the times between which it holds. An end of 0 is the list's."""

MADE, CHANGED, ALIKE = "made", "changed", "alike"
"""The kinds of row: there was nothing at the path, there was something, or the process makes many paths of this shape."""
KINDS = (events.WRITE, events.SAVE, events.MKDIR, events.LINK, events.RENAME)
SUFFIX = ".made"
MAX_ROWS = 10_000
"""The limit for one process. What it makes beyond that does not count as the run's own."""
TOUCH_S = 1.0
"""How often a list gets the present time, which shows a later run until when this one has written."""


def path_of(event: Event) -> str:
    """Return the real path that an event of one of the ``KINDS`` writes or makes."""
    if event.kind in (events.WRITE, events.SAVE):
        return event.real
    parent, name = os.path.split(event.path.rstrip(os.sep))
    return os.path.normpath(os.path.join(os.path.realpath(parent), name))


class Creations:
    """One process's list. It stays in memory until ``keep_in``, so a script without snapshots writes none."""

    def __init__(self) -> None:
        self.before_making: Callable[[str], None] = lambda path: None
        """Gets each path that is newly listed as ``MADE``."""
        self._rows: dict[tuple[str, str], Row] = {}
        self._counts: dict[bytes, int] = {}
        """The number of calls for each shape of path, as the script has written it."""
        self._making: set[bytes] = set()
        """The shapes of which a call has made something."""
        self._files: list[str] = []
        self._is_output: Callable[[str], bool] | None = None
        self._began_ns, self._touch_due_s = time.clock_gettime_ns(line.FILE_CLOCK), 0.0

    def install(self) -> None:
        events.subscribe(UNDO, KINDS, self._on_event, samples=True)
        atexit.register(self.touch)

    def select(self, is_output: Callable[[str], bool]) -> None:
        """List only outputs and what is in the process's own folders, which leaves out caches and temporary files."""
        rows, self._rows, self._is_output = self._rows.copy(), {}, is_output
        self.add(rows.values())

    def keep_in(self, directory: str, name: str) -> None:
        """Write the list into one more directory, now and as it grows."""
        if (file := os.path.join(directory, name + SUFFIX)) not in self._files:
            self._files.append(file)
            self._write([file], list(self._rows.copy().values()))

    def add(self, rows: Iterable[Row]) -> None:
        added = []
        for row in rows:
            kind, path = row[:2]
            is_known = (kind, path) in self._rows or (MADE, path) in self._rows
            if not is_known and len(self._rows) < MAX_ROWS and self._is_listed(kind, path):
                self._rows[kind, path] = row
                added.append(row)
        self._write(self._files, added)
        for kind, path, *_ in added:
            if kind == MADE:
                self.before_making(path)

    def touch(self) -> None:
        """Note that the process is still at work."""
        if (now_s := time.monotonic()) >= self._touch_due_s:
            self._touch_due_s = now_s + TOUCH_S
            for file in self._files:
                with contextlib.suppress(OSError):
                    os.utime(file)

    def _is_listed(self, kind: str, path: str) -> bool:
        if self._is_output is None or kind == ALIKE:
            return True
        return (MADE, os.path.dirname(path)) in self._rows or self._is_output(path)

    def _write(self, files: list[str], rows: list[Row]) -> None:
        for file in files if rows else ():
            from ..segments import append  # not at the top, which every script would pay for

            with callers.Unseen(), contextlib.suppress(OSError):
                os.makedirs(os.path.dirname(file), exist_ok=True)
                append(file, rows)

    def _on_event(self, event: Event) -> None:
        self.touch()
        shape = events.shape_of(event.path)
        count = self._counts.get(shape, 0) + 1
        is_covered = count > events.MIN_ALIKE and shape in self._making
        if not event.path or len(self._rows) >= MAX_ROWS:
            return
        if is_covered and event.kind != events.RENAME:
            return
        with callers.Unseen(), contextlib.suppress(OSError):
            path = path_of(event)
            paths = self._moved_to(path, event.source) if event.kind == events.RENAME else [path]
            rows = [(CHANGED if os.path.lexists(part) else MADE, part, 0, 0) for part in paths]
            if len(self._counts) < MAX_ROWS or shape in self._counts:
                self._counts[shape] = count
                self._making |= {shape} if rows and rows[0][0] == MADE else set()
            if count >= events.MIN_ALIKE and shape in self._making:  # calls may be sampled now
                shapes = (events.shape_of(part).decode() for part in paths)
                alike = [(ALIKE, text, self._began_ns, 0) for text in shapes]
                rows = alike if is_covered else rows + alike
            self.add(rows)

    def _moved_to(self, target: str, source: str) -> list[str]:
        """Return the new paths of what a rename moves, apart from what is older than this process and not its own."""
        from ...save_files import unfollowed
        from .changes import tree_of

        source = unfollowed(source)
        return [
            target + inner
            for inner in tree_of(source)
            if (MADE, source + inner) in self._rows
            or os.lstat(source + inner).st_mtime_ns >= self._began_ns
        ]
