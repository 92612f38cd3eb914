"""The tie by which a script's child processes stay in the sandbox exactly as long as their parent.

The parent writes its stage into a file, which it keeps locked until it leaves. Each child shares the lock of a second file until it
has followed. If the parent dies, its children stay inside.
"""

from __future__ import annotations

import _thread
import contextlib
import fcntl
import os
import posix
import signal
import time

from ... import callers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

SETUP, STEPS, LEFT = b"s", b"d", b"l"
FOLLOW_S = 2.0
"""How long a parent waits for its children to leave. A later one loses what it has printed until then."""
POLL_S = 0.002
_STAGE, _CHILDREN = "stage", "children"


class Parent:
    """The end of the process that has entered the sandbox whose folder is ``top``."""

    def __init__(self, top: str) -> None:
        self._top = top
        self._stage = posix.open(os.path.join(top, _STAGE), os.O_RDWR | os.O_CREAT, 0o600)
        fcntl.flock(self._stage, fcntl.LOCK_EX)
        posix.close(posix.open(os.path.join(top, _CHILDREN), os.O_RDWR | os.O_CREAT, 0o600))
        self.announce(SETUP)

    def announce(self, stage: bytes) -> None:
        os.pwrite(self._stage, stage, 0)

    def release(self) -> None:
        """Let the children leave, and wait until they have."""
        self.announce(LEFT)
        fcntl.flock(self._stage, fcntl.LOCK_UN)
        self.close()
        deadline_s = time.monotonic() + FOLLOW_S
        with open(os.path.join(self._top, _CHILDREN), "rb+") as children:
            while time.monotonic() < deadline_s:
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(children, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                time.sleep(POLL_S)

    def close(self) -> None:
        posix.close(self._stage)


class Child:
    """The end of a process that descends from the one that has entered."""

    def __init__(self, top: str) -> None:
        self._top = top
        self._descriptors: list[int] = []
        with contextlib.suppress(FileNotFoundError):
            for name in (_STAGE, _CHILDREN):
                self._descriptors.append(posix.open(os.path.join(top, name), os.O_RDWR))
            fcntl.flock(self._descriptors[1], fcntl.LOCK_SH)

    def stage(self) -> bytes:
        """Return the parent's stage."""
        if not self._descriptors:
            # A parent removes its shadow, but a worker the whole program directory.
            return LEFT if posix.access(os.path.dirname(self._top), os.F_OK) else STEPS
        try:
            return os.pread(self._descriptors[0], 1, 0)
        except OSError:  # a daemon closes all descriptors
            return STEPS

    def call_when_released(self, follow: Callable[[], object]) -> None:
        """Start a thread that calls ``follow`` once the parent has left or died, since printing passes no hook."""
        path = os.path.join(self._top, _STAGE)

        def wait() -> None:
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            with callers.Unseen(), contextlib.suppress(OSError), open(path, "rb") as stage:
                fcntl.flock(stage, fcntl.LOCK_SH)
            follow()

        _thread.start_new_thread(wait, ())

    def close(self) -> None:
        while self._descriptors:
            with contextlib.suppress(OSError):
                posix.close(self._descriptors.pop())
