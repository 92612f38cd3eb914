"""The threads that fetch and decode, and how they end with their program.

They are daemons, since a store that stalls must not keep the program from ending. But the interpreter ends a daemon
wherever it is, and within a library in C++, such as pyarrow, that aborts the process. So the program waits for those that
decode, and a moment for the others.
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
    """Sleep, unless the program ends."""
    _ending.wait(seconds)


@contextmanager
def decoding() -> Iterator[None]:
    """Raises ``DataAway`` once the program ends."""
    _decoding.add(threading.current_thread())  # first, so that it is either seen or sees the end
    try:
        if is_ending():
            raise DataAway("The program is ending.")
        yield
    finally:
        _decoding.discard(threading.current_thread())


def _end() -> None:
    _ending.set()
    began_s, busy = time.monotonic(), _decoding.copy()
    for thread in threading.enumerate():
        if thread.name == _NAME and thread.is_alive():
            grace_s = DECODE_GRACE_S if thread in busy else FETCH_GRACE_S
            thread.join(max(0.0, began_s + grace_s - time.monotonic()))


def _begin_anew() -> None:
    """The child of a fork has none of these threads, one of which may have held the event's lock."""
    global _ending
    _ending = threading.Event()
    _decoding.clear()


atexit.register(_end)
os.register_at_fork(after_in_child=_begin_anew)
