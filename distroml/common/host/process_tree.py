"""The state of a process and the processes below it, from ``/proc``."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Collection, Iterable, Iterator
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from distroml.common.files import read_small

_TRACKER_CODE = re.compile(rb"from [\w.]+\.resource_tracker import main; ?main\(")
CLEANER_GRACE_S = 5.0
"""The time that a ``Cleaner`` gets after its program was killed. A process elsewhere may keep it from ever exiting."""


class Cleaner(Enum):
    """A helper process that frees a program's shared memory and named semaphores, and exits, once the program is gone."""

    RESOURCE_TRACKER = auto()
    """That of multiprocessing or joblib. It acts at once, on names that the next start may use again."""
    SHM_MANAGER = auto()
    """That of torch's ``file_system`` sharing strategy. It acts two seconds later, on unique names."""


class ProcessStat(NamedTuple):
    """Selected fields of ``/proc/PID/stat`` (proc_pid_stat(5))."""

    name: bytes
    state: str
    """One letter, such as D (uninterruptible sleep), T (stopped) or Z (zombie)."""
    parent: int
    flags: int
    cpu_ticks: int
    """User and system time, including that of the children that it has waited for."""


def descendants_of(root: int, but_for: Collection[int] = ()) -> list[int]:
    """Return the pids below ``root``, parents first, skipping the subtrees of the pids in ``but_for``."""
    children_of = _children_finder()
    descendants, pending = [], [root]
    while pending:
        children = [pid for pid in children_of(pending.pop()) if pid not in but_for]
        descendants += children
        pending += children
    return descendants


def stat_of(pid: int) -> ProcessStat | None:
    """Read a process's ``stat`` file. Return None if the process no longer exists."""
    # The name may itself hold spaces and parentheses.
    head, _, tail = read_proc(f"/proc/{pid}/stat").rpartition(b") ")
    if not (fields := tail.split()):
        return None
    return ProcessStat(
        name=head.partition(b"(")[2],
        state=fields[0].decode(),
        parent=int(fields[1]),
        flags=int(fields[6]),
        cpu_ticks=sum(map(int, fields[11:15])),
    )


def state_of(pid: int) -> str:
    """Return a process's state letter, or "" if the process no longer exists."""
    return stat.state if (stat := stat_of(pid)) else ""


def signals_of(pid: int, field: str) -> set[int]:
    """Return the signals in a mask of ``/proc/PID/status``, such as ``SigCgt``. A process that is gone has none."""
    match = re.search(
        rf"^{field}:\s*(\w+)".encode(), read_proc(f"/proc/{pid}/status"), re.MULTILINE
    )
    mask = int(match[1], 16) if match else 0
    return {bit + 1 for bit in range(mask.bit_length()) if mask >> bit & 1}


def pid_space() -> str:
    """Return the kernel's boot id and this process's pid namespace, within which a pid names one process."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return f"unknown {os.getpid()} {socket.gethostname()}"


def cleaner_of(pid: int) -> Cleaner | None:
    """Return the kind of ``Cleaner`` that a process is, or None for any other process."""
    program, *words = read_proc(Path(f"/proc/{pid}/cmdline")).split(b"\0")
    if os.path.basename(program) == b"torch_shm_manager":
        return Cleaner.SHM_MANAGER
    return Cleaner.RESOURCE_TRACKER if any(map(_TRACKER_CODE.match, words)) else None


def all_stats() -> Iterator[tuple[int, ProcessStat]]:
    """Yield the pid and ``ProcessStat`` of every visible process."""
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        if stat := stat_of(pid):
            yield pid, stat


def threads_of(pid: int) -> list[Path]:
    """Return the ``/proc`` directories of a process's threads, or an empty list if the process no longer exists."""
    try:
        return list(Path(f"/proc/{pid}/task").iterdir())
    except OSError:
        return []


def read_proc(path: str | Path) -> bytes:
    """Read a file in ``/proc``. Return empty bytes on failure, as when the process has exited."""
    try:
        return read_small(path)
    except OSError:
        return b""


def _children_finder() -> Callable[[int], Iterable[int]]:
    """Return a function that lists a process's children. If the kernel does not list them, scan all processes once."""
    if os.path.exists("/proc/thread-self/children"):
        return _listed_children
    children: dict[int, list[int]] = {}
    for pid, stat in all_stats():
        children.setdefault(stat.parent, []).append(pid)
    return lambda pid: children.get(pid, ())


def _listed_children(pid: int) -> list[int]:
    try:
        lists = [
            f"/proc/{pid}/task/{thread}/children" for thread in os.listdir(f"/proc/{pid}/task")
        ]
    except OSError:
        return []
    return [int(child) for path in lists for child in read_proc(path).split()]
