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
    """The threads and the tasks of executors that the steps of one stay have begun.

    Args:
        is_saving: returns whether a thread is in a save that it began before the stay.
    """

    def __init__(self, stay: Stay, is_saving: Callable[[], bool]) -> None:
        self._is_saving, self._earlier = is_saving, set(threading.enumerate())
        self._tasks: set[Any] = set()
        self._activity: dict[threading.Thread, list[bytes]] = {}
        for module, kind in (("thread", "ThreadPoolExecutor"), ("process", "ProcessPoolExecutor")):
            if executor := getattr(sys.modules.get(f"concurrent.futures.{module}"), kind, None):
                stay.patch(executor, "submit", self._submit)

    def wait(self) -> bool:
        """Return whether all have ended or become idle within the time limit."""
        deadline_s, quiet_looks = time.monotonic() + MAX_WAIT_S, 0
        while time.monotonic() < deadline_s:
            new = set(threading.enumerate()) - self._earlier - {threading.current_thread()}
            frames = sys._current_frames()
            working = [self._works(thread, frames.get(thread.ident or 0)) for thread in new]
            del frames  # with this thread's own, which would be in a reference cycle
            quiet_looks = 0 if any(working) or self._tasks or self._is_saving() else quiet_looks + 1
            if quiet_looks > bool(new):  # one that has just been woken still looks idle
                return True
            time.sleep(POLL_S)
        return False

    def _works(self, thread: threading.Thread, frame: FrameType | None) -> bool:
        """Return whether a thread has work. A daemon may also sleep, or be blocked in a read, for ever."""
        if frame is None or callers.is_runtime_thread(frame):
            return False
        if f"{frame.f_globals.get('__name__')}.".startswith(_WAITING):
            return False
        if not thread.daemon:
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


def _activity_of(thread: threading.Thread) -> list[bytes]:
    """Return the kernel's state of a thread, and how often it has been switched."""
    try:
        with callers.Unseen(), open(f"/proc/self/task/{thread.native_id}/status", "rb") as file:
            return re.findall(rb"(?:State|ctxt_switches):\s+(\w+)", file.read())
    except OSError:  # it has ended
        return [b"S"]
