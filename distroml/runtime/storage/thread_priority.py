"""Lowers the priority of checkpoint threads below that of training threads."""

from __future__ import annotations

import contextlib
import os
import sys
import threading

NICENESS = 10
"""Added to the process's niceness: training gets about nine times as much of a core that
both want."""


def give_way() -> None:
    """Lower this thread's priority, if the system supports per-thread priorities."""
    if sys.platform != "linux":  # elsewhere the thread's id would name some other process
        return
    with contextlib.suppress(OSError):
        thread, usual = threading.get_native_id(), os.getpriority(os.PRIO_PROCESS, os.getpid())
        os.setpriority(os.PRIO_PROCESS, thread, min(19, usual + NICENESS))
