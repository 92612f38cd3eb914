"""Processes that a worker has started, and theirs: found and ended as a whole, whatever they have made of themselves.

Killing a process group misses who has left it. This process takes over the orphans below it instead, so all are its
descendants, and none of them is overlooked.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import time
from collections.abc import Iterable, Iterator

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
END_TIMEOUT_S = 30.0
"""How long a killed process may take to be gone: one may hang in a network file system."""
LOOK_S = 0.002

_prctl = ctypes.CDLL(None).prctl


class StillThere(Exception):
    """Processes do not end although they were killed."""


def adopt_orphans() -> None:
    """Have the kernel hand processes to this one whose parents below it have ended."""
    _prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def die_with_parent() -> None:
    """In a new process: be killed when the thread that made it ends."""
    _prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def descendants(root: int, but_for: Iterable[int] = ()) -> list[int]:
    """All processes below ``root``, without those in ``but_for`` and what is below them."""
    spared = set(but_for)
    children: dict[int, list[int]] = {}
    for pid, parent in _parents():
        children.setdefault(parent, []).append(pid)
    found, left = [], [root]
    while left:
        for pid in children.get(left.pop(), ()):
            if pid not in spared:
                found.append(pid)
                left.append(pid)
    return found


def end_all(but_for: Iterable[int] = ()) -> None:
    """Kill all descendants of this process but these and theirs; returns when they are gone.

    Raises:
        StillThere: after ``END_TIMEOUT_S``; names them.
    """
    spared = tuple(but_for)
    deadline_s = time.monotonic() + END_TIMEOUT_S
    while pids := descendants(os.getpid(), spared):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
        if time.monotonic() >= deadline_s:
            named = ", ".join(map(str, pids[:8]))
            raise StillThere(
                f"processes were killed {END_TIMEOUT_S:g} s ago and still run: {named}"
            )
        time.sleep(LOOK_S)


def _parents() -> Iterator[tuple[int, int]]:
    """Each process of this machine with its parent."""
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:
                _, _, after_name = file.read(512).rpartition(b") ")
                fields = after_name.split(maxsplit=2)
                if len(fields) > 1:
                    yield int(name), int(fields[1])
