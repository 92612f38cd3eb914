"""The processes below a process, from ``/proc``."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable
from pathlib import Path


def descendants_of(root: int, but_for: Collection[int] = ()) -> list[int]:
    """Parents before their children, without those in ``but_for`` and what is below them."""
    children_of = _children_finder()
    found, left = [], [root]
    while left:
        children = [pid for pid in children_of(left.pop()) if pid not in but_for]
        found += children
        left += children
    return found


def status_of(pid: int) -> list[bytes]:
    """The fields of ``/proc/PID/stat`` after the name; empty if the process is gone."""
    return read_proc(Path(f"/proc/{pid}/stat")).rpartition(b") ")[2].split()


def threads_of(pid: int) -> list[Path]:
    """Their directories; none if the process is gone."""
    try:
        return list(Path(f"/proc/{pid}/task").iterdir())
    except OSError:
        return []


def read_proc(path: Path) -> bytes:
    """Empty if the process is gone."""
    try:
        return path.read_bytes()
    except OSError:
        return b""


def _children_finder() -> Callable[[int], Iterable[int]]:
    """Most kernels list a process's children. With others, all processes of the machine must be read."""
    if os.path.exists("/proc/thread-self/children"):
        return _listed_children
    children: dict[int, list[int]] = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        if fields := status_of(pid):
            children.setdefault(int(fields[1]), []).append(pid)
    return lambda pid: children.get(pid, ())


def _listed_children(pid: int) -> list[int]:
    return [int(child) for one in threads_of(pid) for child in read_proc(one / "children").split()]
