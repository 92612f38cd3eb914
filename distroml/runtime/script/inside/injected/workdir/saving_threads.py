"""Finds out whether a thread is in the middle of a save while training continues.

A thread saves from its first write in the working directory until the function that it was started with returns, or waits
for more work.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import queue
import re
import sys
import threading
import time

from .. import callers
from ..hooks.table import SAVES
from . import events

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

    from .events import Event

MAX_KINDS, MAX_PATHS = 1024, 16
POLL_S = 0.2
_WRITES = (events.WRITE, events.SAVE, events.MKDIR, events.RENAME, events.LINK)
_RUNNERS = ("threading", "concurrent.futures.thread", "multiprocessing.pool")
_STATE = (".pt", ".pth", ".ckpt", ".safetensors", ".bin", ".distcp")
_NAMES_STATE = re.compile("|".join(map(re.escape, _STATE)))
_WITHOUT_DIGITS = str.maketrans("", "", "0123456789")


class _Save:
    """The writes of one thread since it was last seen idle."""

    def __init__(self, function: FrameType) -> None:
        self.function, self.line = function, 0
        self.paths: list[str] = []
        """The most recently written paths, relative to the working directory."""
        self.kinds: set[str] = set()
        self.repeats = False
        """Whether the thread keeps rewriting a file, like a heartbeat. It then counts as saving only at ``line``."""


class SavingThreads:
    """A tracker of the saves in progress in all threads. The training thread must create it.

    Args:
        tell: receives the paths of all saves in progress, before they are written. Without it, only saves of weights
            are followed.
    """

    def __init__(self, folder: str, tell: Callable[[list[str]], None] | None) -> None:
        self._folder, self._tell = folder + os.sep, tell
        self._trainer = threading.get_ident()
        self._saves: dict[int, _Save] = {}
        self._following = threading.Lock()
        self.trainers_save: list[str] | None = None
        """The checkpoint files that the training thread wrote since ``end_trainers_save``; None if not tracked."""
        events.subscribe(SAVES, _WRITES, self._on_event, samples=tell is None)

    def _on_event(self, event: Event) -> None:
        is_trainer = _thread.get_ident() == self._trainer
        if is_trainer and (self.trainers_save is None or not event.path.endswith(_STATE)):
            return
        if event.flags & os.O_APPEND or not (self._tell or _NAMES_STATE.search(event.path)):
            return
        path = os.path.normpath(event.path)
        if path.startswith(self._folder) and "/__pycache__" not in path:
            if is_trainer:
                paths = [*(self.trainers_save or ()), path[len(self._folder) :]]
                self.trainers_save = paths[-MAX_PATHS:]
                self._tell_all()
            else:
                self._note(_thread.get_ident(), path[len(self._folder) :])

    def end_trainers_save(self, *, watches_on: bool) -> None:
        """Mark the training thread's save as complete, and track its next save if ``watches_on``.

        A loop that recovers in place calls this explicitly, because it may replay the optimizer step that normally ends
        a save.
        """
        self.trainers_save = [] if watches_on else None
        self._tell_all()

    def forget_idle(self) -> None:
        """Drop the saves of threads that have become idle. The training thread calls this at each step."""
        self._trainer = threading.get_ident()
        if self._saves:
            self._look()

    def is_saving_state(self) -> bool:
        """Return whether another thread is in the middle of a save with weights."""
        if self._saves:
            self._look()
        paths = (path for save in list(self._saves.values()) for path in save.paths)
        return any(map(_NAMES_STATE.search, paths))

    def _follow(self) -> None:
        """Poll until all saves have finished, which may happen while no step runs, as during an evaluation."""
        with self._following:
            while any(save.paths for save in list(self._saves.values())):
                time.sleep(POLL_S)
                self._look()

    def _look(self) -> None:
        saves = self._saves.copy()  # first, so that the frames are no older than any of them
        innermost = sys._current_frames()
        # Drop this thread's frame, which would keep all others alive in a reference cycle.
        del innermost[threading.get_ident()]
        for thread, save in saves.items():
            stack = list(callers.outwards(innermost.get(thread)))
            if save.function not in stack or any(map(_waits_for_work, stack)):
                if self._saves.get(thread) is save:
                    self._saves.pop(thread, None)
            elif save.repeats and save.function.f_lineno != save.line:
                save.paths = []
        self._tell_all()

    def _note(self, thread: int, path: str) -> None:
        stack = callers.frames()
        *_, function = (frame for frame in stack if frame.f_globals.get("__name__") not in _RUNNERS)
        save = self._saves.get(thread)
        if save is None or save.function is not function:
            save = self._saves[thread] = _Save(function)
        directory, name = os.path.split(path)
        kind = os.path.join(directory.translate(_WITHOUT_DIGITS), name)
        # torch.save is seen twice where it opens its file in Python, and directories are made just in case.
        save.repeats |= (
            kind in save.kinds
            and not _is_in_torch_save()
            and not os.path.isdir(self._folder + path)
        )
        if len(save.kinds) < MAX_KINDS:
            save.kinds.add(kind)
        save.line, save.paths = function.f_lineno, [*save.paths, path][-MAX_PATHS:]
        self._tell_all()
        if not self._following.locked():
            with contextlib.suppress(RuntimeError):  # as while the interpreter ends
                _thread.start_new_thread(self._follow, ())

    def _tell_all(self) -> None:
        if self._tell is not None:
            others = [path for save in list(self._saves.values()) for path in save.paths]
            self._tell([*others, *(self.trainers_save or ())])


def _waits_for_work(frame: FrameType) -> bool:
    return frame.f_code is queue.Queue.get.__code__


def _is_in_torch_save() -> bool:
    names = (frame.f_globals.get("__name__") for frame in callers.frames())
    return "torch.serialization" in names
