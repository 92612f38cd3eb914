"""What the kernel says about a process that does not report anything itself."""

from __future__ import annotations

from distroml.common.host.process_tree import state_of

STOPPED = frozenset("Tt")
"""Stopped by a signal, or by a debugger: letters of ``/proc/PID/stat`` (proc(5))."""


def is_stopped(pid: int) -> bool:
    """Whether a process was stopped; False where the kernel cannot be asked, or the process is gone."""
    return state_of(pid) in STOPPED
