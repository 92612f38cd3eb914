"""Reaps orphaned processes, which is the job of a container's PID 1.

No other process does, so they would remain zombies forever.
"""

from __future__ import annotations

import asyncio
import contextlib
import os

from distroml.common.host.process_tree import all_stats

SWEEP_S = 1.0
"""Time between sweeps. A zombie that is still there at the second sweep is an orphan, because this
process reaps its own children at once."""


def is_first_process() -> bool:
    """Return whether this process is PID 1, to which orphans are reparented."""
    return os.getpid() == 1


async def reap_orphans() -> None:
    """Reap orphans until cancelled."""
    seen: set[int] = set()
    while True:
        await asyncio.sleep(SWEEP_S)
        seen = sweep(seen)


def sweep(seen: set[int]) -> set[int]:
    """Reap the zombies that the previous sweep found (``seen``), and return the new ones."""
    ended = ended_children()
    for pid in ended & seen:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)
    return ended - seen


def ended_children() -> set[int]:
    """Return the pids of this process's zombie children."""
    try:
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return set()
    except ChildProcessError:
        return set()
    return {pid for pid, stat in all_stats() if stat.state == "Z" and stat.parent == os.getpid()}
