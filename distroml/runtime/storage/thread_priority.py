"""Lowers the priority of checkpoint threads below that of training threads."""

from __future__ import annotations

import contextlib
import os
import sys
import threading

NICENESS = 10
"""The niceness added to background threads; training then gets about nine times their share of a core."""


def give_way() -> None:
    """Lower this thread's priority, if the system supports per-thread priorities."""
    if sys.platform != "linux":  # elsewhere the thread's id would name some other process
        return
    with contextlib.suppress(OSError):
        thread, usual = threading.get_native_id(), os.getpriority(os.PRIO_PROCESS, os.getpid())
        os.setpriority(os.PRIO_PROCESS, thread, min(19, usual + NICENESS))
