"""Waits for the work that a discarded step has handed to other threads, which must end inside the sandbox."""

from __future__ import annotations

import re
import sys
import threading
import time

from ... import callers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType
    from typing import Any

    from .stay import Stay

MAX_WAIT_S = 10.0
POLL_S = 0.002
_WAITING = ("threading.", "queue.", "selectors.", "multiprocessing.", "concurrent.futures.")
"""The modules in whose code a thread waits for others."""


class Handovers:
    """The threads and the tasks of executors to which the steps of one stay have given work.

    A thread counts if it is new, if it was waiting when the steps began, or if it writes a file.

    Args:
        is_saving: returns whether a thread is in a save that it began before the stay.
    """

    def __init__(self, stay: Stay, is_saving: Callable[[], bool]) -> None:
        self._is_saving, self._earlier = is_saving, set(threading.enumerate())
        self._writing, frames = stay.writing_threads, other_frames()
        self._occupied = {ident for ident, frame in frames.items() if not _waits(frame)}
        self._tasks: set[Any] = set()
        self._activity: dict[threading.Thread, list[bytes]] = {}
        for module, kind in (("thread", "ThreadPoolExecutor"), ("process", "ProcessPoolExecutor")):
            if executor := getattr(sys.modules.get(f"concurrent.futures.{module}"), kind, None):
                stay.patch(executor, "submit", self._submit)

    def wait(self) -> bool:
        """Return whether all have ended or become idle within the time limit."""
        deadline_s, quiet_looks = time.monotonic() + MAX_WAIT_S, 0
        while time.monotonic() < deadline_s:
            frames, occupied = other_frames(), self._occupied - self._writing
            threads = [
                thread
                for thread in threading.enumerate()
                if thread.ident in frames
                and not (thread in self._earlier and thread.ident in occupied)
            ]
            working = [self._works(thread, frames[thread.ident or 0]) for thread in threads]
            quiet_looks = 0 if any(working) or self._tasks or self._is_saving() else quiet_looks + 1
            if quiet_looks > bool(threads):  # one that has just been woken still looks idle
                return True
            time.sleep(POLL_S)
        return False

    def _works(self, thread: threading.Thread, frame: FrameType) -> bool:
        """Return whether a thread has work. A daemon or an older thread may also sleep, or be blocked in a read, for ever."""
        if _waits(frame) or callers.is_runtime_thread(frame):
            return False
        if not thread.daemon and thread not in self._earlier:
            return True
        before, self._activity[thread] = self._activity.get(thread), _activity_of(thread)
        has_run = self._activity[thread] != before or not before or before[0] != b"S"
        return has_run and "sleep" not in frame.f_code.co_names

    def _submit(self, submit: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        future = submit(*arguments, **named)
        if not callers.is_runtime():
            self._tasks.add(future)
            future.add_done_callback(self._tasks.discard)
        return future


def other_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each other thread. This one's would keep them all alive in a reference cycle."""
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    return frames


def _waits(frame: FrameType) -> bool:
    return f"{frame.f_globals.get('__name__')}.".startswith(_WAITING)


def _activity_of(thread: threading.Thread) -> list[bytes]:
    """Return the kernel's state of a thread, and how often it has been switched."""
    try:
        with callers.Unseen(), open(f"/proc/self/task/{thread.native_id}/status", "rb") as file:
            return re.findall(rb"(?:State|ctxt_switches):\s+(\w+)", file.read())
    except OSError:  # it has ended
        return [b"S"]
