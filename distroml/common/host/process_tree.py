"""The state of a process and the processes below it, from ``/proc``."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple


class ProcessStat(NamedTuple):
    """From ``/proc/PID/stat`` (proc_pid_stat(5))."""

    name: bytes
    state: str
    """One letter, such as D (uninterruptible sleep), T (stopped) or Z (zombie)."""
    parent: int
    flags: int
    cpu_ticks: int
    """User and system time, including that of the children that it has waited for."""


def descendants_of(root: int, but_for: Collection[int] = ()) -> list[int]:
    """Parents before their children, without those in ``but_for`` and what is below them."""
    children_of = _children_finder()
    found, left = [], [root]
    while left:
        children = [pid for pid in children_of(left.pop()) if pid not in but_for]
        found += children
        left += children
    return found


def stat_of(pid: int) -> ProcessStat | None:
    """None if the process is gone."""
    # The name may itself hold spaces and parentheses.
    head, _, tail = read_proc(Path(f"/proc/{pid}/stat")).rpartition(b") ")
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
    """The letter of its state; empty if the process is gone."""
    return stat.state if (stat := stat_of(pid)) else ""


def all_stats() -> Iterator[tuple[int, ProcessStat]]:
    """Every process of the machine, with its id."""
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        if stat := stat_of(pid):
            yield pid, stat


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
    for pid, stat in all_stats():
        children.setdefault(stat.parent, []).append(pid)
    return lambda pid: children.get(pid, ())


def _listed_children(pid: int) -> list[int]:
    return [int(child) for one in threads_of(pid) for child in read_proc(one / "children").split()]
