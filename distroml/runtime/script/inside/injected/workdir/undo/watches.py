"""Follows what a script writes through a file object, which is the proof that a version of the file is its own."""

from __future__ import annotations

import contextlib
import io
import os
import sys
from weakref import ref

from ... import callers
from ...hooks.features import STEERS
from .versions import NO_ROOM, is_same, stamp_from

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ...hooks.features import Feature
    from .versions import Stamp

LEFT, CLOSED, FOUND = "left", "closed", "found"
"""What a watch reports: a version after a write, the one at the close, and one that this file object has not written."""
MAX_STAMPED_WRITES = 64
"""The writes to one file after which only its close is stamped. On a network file system, each stamp waits for the server."""
MAX_STAMPED_IN_SETUP = 4096
"""The same for a restart's setup, which may have emptied a log, and may be killed before it closes that."""
_references: dict[int, ref[Any]] = {}


def raw_file_of(file: Any) -> Any:
    """Return the ``FileIO`` beneath what ``open`` has returned, or None."""
    binary = file.buffer if type(file) is io.TextIOWrapper else file
    raw = binary.raw if type(binary) in (io.BufferedWriter, io.BufferedRandom) else binary
    return raw if type(raw) is io.FileIO else None


def intercept(raw: Any, name: str, around: Callable[..., Any]) -> None:
    """Have ``around(method, *arguments)`` called in place of a method of one ``FileIO``, which stays free of cycles.

    The new method does not keep the file alive. So only ``close`` may be intercepted unless a buffer owns the file.
    """
    attributes, plain, references = vars(raw), getattr(io.FileIO, name), _references

    def forget(
        weak: ref[Any],
    ) -> None:  # the collector clears weak references before the last flush
        attributes.pop(name, None)
        references.pop(id(weak), None)

    def original(*arguments: Any) -> Any:
        return plain(weak(), *arguments)

    weak, inner = ref(raw, forget), attributes.get(name, original)
    references[id(weak)] = weak
    attributes[name] = lambda *arguments: None if weak() is None else around(inner, *arguments)


def stamp_if_at_end(descriptor: int) -> Stamp | None:
    """Return the stamp of an open file if it ends where this process has last written. No watch sees a bare descriptor."""
    with contextlib.suppress(OSError):
        if (status := os.fstat(descriptor)).st_size == os.lseek(descriptor, 0, os.SEEK_CUR):
            return stamp_from(status)
    return None


class Watch:
    """Stamps one open file after its writes and before its close. It never raises an error of its own.

    Args:
        report: gets ``LEFT``, ``CLOSED`` or ``FOUND``, and a stamp.
        make_room: frees space after a write has found none, and returns whether it has.
    """

    def __init__(
        self,
        feature: Feature,
        report: Callable[[str, Stamp], None],
        make_room: Callable[[], bool] = bool,
        max_writes: int = MAX_STAMPED_WRITES,
    ) -> None:
        self._report, self._make_room, self._writes_left = report, make_room, max_writes
        self._descriptor, self._pid, self._offset = -1, os.getpid(), 0
        self._feature, self._is_finalizing = feature, sys.is_finalizing
        self._last: Stamp | None = None

    def begin(self, file: Any, expected: Stamp | None) -> None:
        """Follow a file that was just opened. It is empty, or the version ``expected``, unless someone else was quicker."""
        if (raw := raw_file_of(file)) is None:
            return
        self._descriptor = raw.fileno()
        first = stamp_from(os.fstat(self._descriptor))
        if first.size and not is_same(first, expected):
            self._report(FOUND, first)
        self._stamp(LEFT)
        self._feature.note("file-objects", STEERS)
        intercept(raw, "close", self._close)
        if raw is not file:
            intercept(raw, "write", self._write)
            intercept(raw, "truncate", self._write)

    def _write(self, write: Callable[..., Any], *arguments: Any) -> Any:
        is_stamped = self._writes_left > 0
        if is_stamped:
            self._safely(self._check)
        try:
            result = write(*arguments)
        except OSError as error:
            if error.errno not in NO_ROOM or not self._safely(self._make_room):
                raise
            result = write(*arguments)
        if is_stamped:
            self._writes_left -= 1
            self._safely(self._stamp, LEFT)
        else:
            self._last = None
        return result

    def _close(self, close: Callable[[], None]) -> None:
        if self._descriptor >= 0:
            self._safely(self._check)
            self._safely(self._stamp, CLOSED)
            self._descriptor = -1
        close()

    def _check(self) -> None:
        """Report a change by someone else. The script's own writes to the bare descriptor move its offset."""
        now = stamp_from(os.fstat(self._descriptor))
        is_changed = self._last is not None and not is_same(now, self._last)
        if is_changed and os.lseek(self._descriptor, 0, os.SEEK_CUR) == self._offset:
            self._report(FOUND, now)

    def _stamp(self, kind: str) -> None:
        # Closing a second descriptor releases the script's POSIX locks, so the file is read only at its close.
        readable = f"/proc/self/fd/{self._descriptor}" * (kind == CLOSED)
        self._last = stamp_from(os.fstat(self._descriptor), readable)
        self._offset = os.lseek(self._descriptor, 0, os.SEEK_CUR)
        self._report(kind, self._last)

    def _safely(self, work: Callable[..., Any], *arguments: Any) -> Any:
        if self._is_finalizing():  # the modules may be gone
            return None
        return self._feature.safely(self._unseen, work, *arguments)

    def _unseen(self, work: Callable[..., Any], *arguments: Any) -> Any:
        if os.getpid() == self._pid and not callers.is_sandboxed:
            try:
                with callers.Unseen():
                    return work(*arguments)
            except OSError:  # mostly, the record is gone since nothing needs it any more
                self._writes_left, self._last = 0, None
        return None
