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

from distroml.common.host.process_tree import (
    CLEANER_GRACE_S,
    Cleaner,
    cleaner_of,
    descendants_of,
    read_proc,
    stat_of,
    state_of,
)

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
END_TIMEOUT_S = 30.0
"""The timeout for killed processes to disappear. One may be stuck in a network file system."""
POLL_S = 0.002

_prctl = ctypes.CDLL(None).prctl
_apart: set[int] = set()
_apart_lock = threading.Lock()


class KillFailed(Exception):
    """Processes are still running after they were killed."""


def adopt_orphans() -> None:
    """Make this process a subreaper, so that its orphaned descendants become its children."""
    _prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def die_with_parent() -> None:
    """Make the kernel kill the calling process when the thread that spawned it exits."""
    _prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def descendants(but_for: Iterable[int] = ()) -> list[int]:
    """Return the pids of all descendants, except those in ``but_for`` and their descendants."""
    with _apart_lock:
        return descendants_of(os.getpid(), {*but_for, *_apart})


@contextlib.contextmanager
def apart(spawn: Callable[[], subprocess.Popen[bytes]]) -> Iterator[None]:
    """Spawn a child that ``descendants`` does not list, and wait for it at the end of the block."""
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
    """Send signal ``number`` to each of ``pids`` that still exists."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def reap(pids: Iterable[int]) -> None:
    """Reap each of ``pids`` that is an exited child of this process."""
    for pid in pids:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)


def end_all(but_for: Iterable[int] = ()) -> None:
    """Kill all descendants except ``but_for`` and theirs, and wait until they are gone.

    Those that free shared memory are left to do so. Torch's is not even waited for, since that would delay a restart.

    Raises:
        KillFailed: some are still running after ``END_TIMEOUT_S``.
    """
    spared = tuple(but_for)
    began_s = time.monotonic()
    while True:
        kinds = {pid: cleaner_of(pid) for pid in descendants(spared)}
        waited_s = time.monotonic() - began_s
        for pid, kind in kinds.items():
            is_spared = kind is Cleaner.SHM_MANAGER or (kind and waited_s < CLEANER_GRACE_S)
            send([pid], signal.SIGCONT if is_spared else signal.SIGKILL)
        if not (pids := [pid for pid, kind in kinds.items() if kind is not Cleaner.SHM_MANAGER]):
            return
        if waited_s >= END_TIMEOUT_S:
            named = ", ".join(map(str, pids[:8]))
            raise KillFailed(
                f"processes were killed {END_TIMEOUT_S:g} s ago and still run: {named}"
            )
        time.sleep(POLL_S)
        reap(pids)


def cpu_time_s(pids: Iterable[int]) -> float:
    """Return the total CPU time of these processes, including their exited children."""
    ticks = sum(stat.cpu_ticks for pid in pids if (stat := stat_of(pid)))
    return ticks / os.sysconf("SC_CLK_TCK")


def moved_bytes(pids: Iterable[int]) -> int:
    """Return the total bytes that these processes have read and written on files and encrypted connections."""
    return sum(int(count) for pid in pids for count in read_proc(f"/proc/{pid}/io").split()[1:4:2])


def waits_for_disk(pid: int) -> bool:
    return state_of(pid) == "D"


def set_expendable(pid: int, expendable: bool) -> None:
    """Make ``pid`` the OOM killer's first choice, or give it the same OOM score as the calling process."""
    score = b"1000" if expendable else read_proc(Path("/proc/self/oom_score_adj"))
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_bytes(score)


def is_expendable(pid: int) -> bool:
    return read_proc(Path(f"/proc/{pid}/oom_score_adj")).strip() == b"1000"


def own_memory_bytes(pid: int) -> int:
    """Return a process's resident memory, excluding shared and file-backed pages such as libraries."""
    pages = read_proc(f"/proc/{pid}/statm").split()
    return (int(pages[1]) - int(pages[2])) * os.sysconf("SC_PAGE_SIZE") if pages else 0
