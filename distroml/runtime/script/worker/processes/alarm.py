"""Wakes a worker's main thread when a child exits, the agent sends a message, or a descriptor is readable."""

from __future__ import annotations

import contextlib
import os
import select
import signal
from collections.abc import Iterable

READ_BYTES = 4096


class Alarm:
    """A wakeup pipe for the worker's main thread, also triggered by SIGCHLD. Create it on that thread."""

    def __init__(self) -> None:
        self._read, self._write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._write, warn_on_full_buffer=False)

    def ring(self) -> None:
        """Wake the main thread; thread-safe."""
        with contextlib.suppress(BlockingIOError):
            os.write(self._write, b"\0")

    def wait(self, timeout_s: float, also: Iterable[int] = ()) -> bool:
        """Block until ``ring`` is called, a signal arrives, one of ``also`` is readable, or the timeout expires.

        Return whether anything but the timeout and SIGCHLD has ended the wait.
        """
        awaited = select.poll()
        for descriptor in (self._read, *also):
            awaited.register(descriptor, select.POLLIN)
        causes, ready = b"", dict(awaited.poll(timeout_s * 1000))
        with contextlib.suppress(BlockingIOError):
            while self._read in ready:
                causes += os.read(self._read, READ_BYTES)
        return bool(ready.keys() - {self._read} or set(causes) - {signal.SIGCHLD})
