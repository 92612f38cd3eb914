"""Detection of suspended processes through ``/proc``."""

from __future__ import annotations

from distroml.common.host.process_tree import state_of

STOPPED = frozenset("Tt")
"""The state letters in ``/proc/PID/stat`` for a process stopped by a signal or a debugger."""


def is_stopped(pid: int) -> bool:
    """Return whether a process is suspended; False if it is gone or its state cannot be read."""
    return state_of(pid) in STOPPED
