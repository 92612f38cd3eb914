"""Finds and kills all descendants of a worker, even those that have detached.

Killing a process group misses processes that have left it. This process takes over the orphans
below it instead, so all are its descendants, and none of them is overlooked.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from distroml.common.host.process_tree import descendants_of, read_proc, stat_of, state_of

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
END_TIMEOUT_S = 30.0
"""How long a killed process may take to be gone: one may hang in a network file system."""
POLL_S = 0.002

_prctl = ctypes.CDLL(None).prctl
_apart: set[int] = set()
_apart_lock = threading.Lock()


class KillFailed(Exception):
    """Processes do not end although they were killed."""


def adopt_orphans() -> None:
    """Have the kernel hand processes to this one whose parents below it have ended."""
    _prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def die_with_parent() -> None:
    """In a new process: be killed when the thread that made it ends."""
    _prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def descendants(but_for: Iterable[int] = ()) -> list[int]:
    """All processes below this one, without those in ``but_for`` and what is below them."""
    with _apart_lock:
        return descendants_of(os.getpid(), {*but_for, *_apart})


@contextlib.contextmanager
def apart(spawn: Callable[[], subprocess.Popen[bytes]]) -> Iterator[None]:
    """Start a child that is none of the script's, and wait for it on leaving. ``descendants`` leaves it out."""
    with _apart_lock:
        process = spawn()
        _apart.add(process.pid)
    try:
        yield
    finally:
        process.wait()
        with _apart_lock:
            _apart.discard(process.pid)


def send(pids: Iterable[int], number: int) -> None:
    """Signal those of these processes that are still there."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def reap(pids: Iterable[int]) -> None:
    """Reap those that have ended and are children of this process."""
    for pid in pids:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


def end_all(but_for: Iterable[int] = ()) -> None:
    """Kill all descendants of this process but these and theirs; returns when they are gone.

    Raises:
        KillFailed: after ``END_TIMEOUT_S``; names them.
    """
    spared = tuple(but_for)
    deadline_s = time.monotonic() + END_TIMEOUT_S
    while pids := descendants(spared):
        send(pids, signal.SIGKILL)
        while pids := [pid for pid in pids if os.path.exists(f"/proc/{pid}")]:
            if time.monotonic() >= deadline_s:
                named = ", ".join(map(str, pids[:8]))
                raise KillFailed(
                    f"processes were killed {END_TIMEOUT_S:g} s ago and still run: {named}"
                )
            time.sleep(POLL_S)
            reap(pids)


def cpu_time_s(pids: Iterable[int]) -> float:
    """CPU time that these processes have used, with their children that have ended."""
    ticks = sum(stat.cpu_ticks for pid in pids if (stat := stat_of(pid)))
    return ticks / os.sysconf("SC_CLK_TCK")


def moved_bytes(pids: Iterable[int]) -> int:
    """What these processes have read and written, of files and encrypted connections."""
    return sum(
        int(count) for pid in pids for count in read_proc(Path(f"/proc/{pid}/io")).split()[1:4:2]
    )


def waits_for_disk(pid: int) -> bool:
    return state_of(pid) == "D"


def set_expendable(pid: int, expendable: bool) -> None:
    """Have the kernel kill this process first when memory runs out, or no sooner than this one."""
    score = b"1000" if expendable else read_proc(Path("/proc/self/oom_score_adj"))
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_bytes(score)


def own_memory_bytes(pid: int) -> int:
    """What a process holds beside files, such as libraries, that others have mapped too."""
    pages = read_proc(Path(f"/proc/{pid}/statm")).split()
    return (int(pages[1]) - int(pages[2])) * os.sysconf("SC_PAGE_SIZE") if pages else 0
