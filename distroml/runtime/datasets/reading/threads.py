"""Starts the fetch and decode threads, and shuts them down safely at exit.

They are daemon threads, so that a stalled store cannot block the exit. But the interpreter kills a daemon thread at any
point, which aborts the process inside a C++ library such as pyarrow. So the exit waits for threads that are decoding,
and briefly for the others.
"""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from distroml.errors import DataAway

FETCH_GRACE_S = 1.0
DECODE_GRACE_S = 60.0
_NAME = "dataset-fetch"

_ending = threading.Event()
_decoding: set[threading.Thread] = set()


def start(work: Callable[[], None]) -> None:
    threading.Thread(target=work, name=_NAME, daemon=True).start()


def is_ending() -> bool:
    return _ending.is_set()


def pause(seconds: float) -> None:
    """Sleep for ``seconds``, waking early if the program exits."""
    _ending.wait(seconds)


@contextmanager
def decoding() -> Iterator[None]:
    """Mark this thread as decoding, so that the exit waits for it. Raise ``DataAway`` if the program is exiting."""
    _decoding.add(threading.current_thread())  # before the check, to avoid a race with _end
    try:
        if is_ending():
            raise DataAway("The program is ending.")
        yield
    finally:
        _decoding.discard(threading.current_thread())


def _end() -> None:
    _ending.set()
    started_s, busy = time.monotonic(), _decoding.copy()
    for thread in threading.enumerate():
        if thread.name == _NAME and thread.is_alive():
            grace_s = DECODE_GRACE_S if thread in busy else FETCH_GRACE_S
            thread.join(max(0.0, started_s + grace_s - time.monotonic()))


def _reset_after_fork() -> None:
    """Reset the module's state in a forked child, since a thread of the parent may have held the event's lock."""
    global _ending
    _ending = threading.Event()
    _decoding.clear()


atexit.register(_end)
os.register_at_fork(after_in_child=_reset_after_fork)
