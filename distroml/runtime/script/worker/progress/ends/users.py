"""Finds the processes that use the most memory under a limit."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from distroml.common.host.limits import members_of
from distroml.common.host.process_tree import read_proc, stat_of
from distroml.model.jobs.evidence.ends import STANDBY, MemoryUser
from distroml.runtime.script.inside.injected.line import DIRECTORY
from distroml.runtime.script.worker.processes.descendants import is_expendable, own_memory_bytes
from distroml.runtime.script.worker.progress.ends.curve import MIB

MAX_USERS: Final = 4
MAX_SEARCHED: Final = 4096


def biggest(group: Path | None, programs: Path) -> dict[int, MemoryUser]:
    """Return the biggest processes of a control group, or else of the host, by pid.

    Args:
        programs: the parent of this run's program directories, by which its ranks are known.
    """
    sizes = {pid: own_memory_bytes(pid) for pid in islice(_pids(group), MAX_SEARCHED)}
    pids = sorted(sizes, key=sizes.__getitem__, reverse=True)[:MAX_USERS]
    return {pid: _user(pid, sizes[pid] // MIB, programs) for pid in pids if sizes[pid]}


def _pids(group: Path | None) -> Iterator[int]:
    with contextlib.suppress(OSError):
        if group is None:
            yield from map(int, filter(str.isdigit, os.listdir("/proc")))
        for folder, _, _ in os.walk(group) if group else ():
            yield from members_of(Path(folder))


def _user(pid: int, mib: int, programs: Path) -> MemoryUser:
    stat, rank = stat_of(pid), _rank_of(pid, programs)
    name = stat.name.decode(errors="replace") if stat else "unknown"
    if rank is not None and is_expendable(pid) and not is_expendable(os.getpid()):
        name = STANDBY  # or a child of one that rehearses
    elif rank is not None and stat and _rank_of(stat.parent, programs) is None:
        name = ""
    return MemoryUser(rank, name, mib)


def _rank_of(pid: int, programs: Path) -> int | None:
    entries = os.fsdecode(read_proc(Path(f"/proc/{pid}/environ"))).split("\0")
    variables = dict(entry.partition("=")[::2] for entry in entries)
    rank = variables.get("RANK", "")
    is_ours = Path(variables.get(DIRECTORY, "")).parent == programs
    return int(rank) if is_ours and rank.isdecimal() else None
