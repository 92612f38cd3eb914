"""Finds out whether a thread is in the middle of a save while training goes on.

A thread saves from its first write in the working directory until the function that it was started with returns, or waits
for more work.
"""

from __future__ import annotations

import contextlib
import os
import queue
import sys
import threading

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType
    from typing import Any

MAX_PATHS = 1024
# Audit events, with the argument that names what is written: https://docs.python.org/3/library/audit_events.html
_EVENTS = {"open": 0, "os.mkdir": 0, "os.rename": 1, "os.link": 1, "os.symlink": 1}
_RUNNERS = ("threading", "concurrent.futures.thread", "multiprocessing.pool")
_WITHOUT_DIGITS = str.maketrans("", "", "0123456789")


class _Save:
    """What one thread has written since it was last seen idle."""

    def __init__(self, function: FrameType) -> None:
        self.function, self.line = function, 0
        self.paths: set[str] = set()
        self.repeats = False
        """It writes the same again and again, as for a heartbeat: then it only saves while it is at that line."""


class SavingThreads:
    """Made by the thread that trains."""

    def __init__(self, folder: str, on_write: Callable[[], None]) -> None:
        self._folder, self._on_write = folder + os.sep, on_write
        self._trainer = threading.get_ident()
        self._saves: dict[int, _Save] = {}

        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _EVENTS and (event != "open" or _rewrites(arguments[2])):
                self.note(arguments[_EVENTS[event]])

        sys.addaudithook(on_event)  # it stays for good, and a method would cost twice as much

    def note(self, path: Any) -> None:
        """The calling thread is about to write this."""
        thread = threading.get_ident()
        if thread == self._trainer:
            return
        with contextlib.suppress(TypeError, ValueError, OSError):  # a descriptor, or a buffer
            path = os.path.abspath(os.fsdecode(path))
            if path.startswith(self._folder) and "/__pycache__" not in path:
                self._note(thread, *os.path.split(path))

    def is_any_saving(self) -> bool:
        self._trainer = threading.get_ident()
        if not self._saves:
            return False
        innermost, found = sys._current_frames(), False
        for thread, save in self._saves.copy().items():
            stack = list(_outwards(innermost.get(thread)))
            if save.function not in stack or any(map(_waits_for_work, stack)):
                self._saves.pop(thread, None)
            else:
                found |= not save.repeats or save.function.f_lineno == save.line
        return found

    def _note(self, thread: int, directory: str, name: str) -> None:
        stack = _outwards(sys._getframe())
        *_, function = (one for one in stack if one.f_globals.get("__name__") not in _RUNNERS)
        save = self._saves.get(thread)
        if save is None or save.function is not function:
            save = self._saves[thread] = _Save(function)
        # One write may be seen twice, as of torch.save and of the file that it opens.
        path = os.path.join(directory.translate(_WITHOUT_DIGITS), name)
        save.repeats |= path in save.paths and not _is_in_torch_save()
        if len(save.paths) < MAX_PATHS:
            save.paths.add(path)
        save.line = function.f_lineno
        self._on_write()


def _rewrites(flags: int) -> bool:
    return bool(flags & os.O_ACCMODE) and not flags & os.O_APPEND


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _waits_for_work(frame: FrameType) -> bool:
    return frame.f_code is queue.Queue.get.__code__


def _is_in_torch_save() -> bool:
    names = (one.f_globals.get("__name__") for one in _outwards(sys._getframe()))
    return "torch.serialization" in names
