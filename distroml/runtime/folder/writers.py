"""The scripts that write in one working directory: whether they all live, and when they last made a step.

A process that is killed closes its files like one that is done with them. So a closed file counts only if all scripts of the node
are seen to live *afterwards*. Each worker keeps a record of its own script, which the others read.
"""

from __future__ import annotations

import contextlib
import os
import struct
import threading
import time
from collections.abc import Callable
from enum import IntEnum
from pathlib import Path
from typing import Final, NamedTuple

from distroml.runtime.control.messages import Join

_RECORD: Final = struct.Struct("<4q")
_FILE_CLOCK: Final = 5
"""CLOCK_REALTIME_COARSE, which is never ahead of the time that a file gets."""
_PF_EXITING: Final = 0x4
"""Set by the kernel before it closes the files of a process."""
_WRAPPERS: Final = frozenset({b"sh", b"bash", b"dash", b"zsh", b"uv", b"make", b"timeout"})


class Status(IntEnum):
    """Of a script."""

    RUNNING = 0
    INTERRUPTED = 1
    STOPPED = 2
    """It was asked to end and has, perhaps in the middle of a file."""
    DONE = 3


class Record(NamedTuple):
    """What a worker says of its script."""

    rank: int
    pid: int
    status: int = Status.RUNNING
    stepped_ns: int = 0
    """It has made a step after this time; 0: none was counted."""


class OwnWriter:
    """This worker's script; for any thread."""

    def __init__(self, directory: Path, join: Join, pid: int, steps: Callable[[], int]) -> None:
        self._path = directory / f"{join.generation}.{join.rank}"
        self._record, self._steps = Record(join.rank, pid), steps
        self._lock = threading.Lock()
        self._counted = self._count()
        self.become(Status.RUNNING)

    def become(self, status: Status) -> None:
        self._update(status=max(status, self._record.status))

    def count_steps(self) -> None:
        """Note whether it has made a step since the last call."""
        (before_ns, before), self._counted = self._counted, self._count()
        if self._counted[1] > before:
            self._update(stepped_ns=before_ns)

    def _count(self) -> tuple[int, int]:
        return time.clock_gettime_ns(_FILE_CLOCK), self._steps()

    def _update(self, **changes: int) -> None:
        # Without a record no file is taken for closed, which is safe.
        with self._lock, contextlib.suppress(OSError):
            self._record = self._record._replace(**changes)
            with os.fdopen(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.write(_RECORD.pack(*self._record))


class Writers:
    """All ``count`` scripts of one generation on this node."""

    def __init__(self, directory: Path, generation: int, count: int) -> None:
        self._directory, self._generation, self._count = directory, generation, count

    def records(self) -> list[Record]:
        found = []
        for path in self._directory.glob(f"{self._generation}.*"):
            with contextlib.suppress(OSError, struct.error):
                found.append(Record(*_RECORD.unpack(path.read_bytes())))
        return found

    def are_well(self) -> bool:
        """Whether each one runs or has done its work, so that none has left a file half written."""
        return self._all(
            lambda one: (
                one.status == Status.DONE or (one.status == Status.RUNNING and _runs(one.pid))
            )
        )

    def have_reached(self, status: Status) -> bool:
        return self._all(lambda one: one.status >= status)

    def stepped_ns(self) -> int:
        """All that still train have made a step after this time; 0: none was counted."""
        training = (one for one in self.records() if one.status != Status.DONE)
        return min((one.stepped_ns for one in training if one.stepped_ns), default=0)

    def _all(self, holds: Callable[[Record], bool]) -> bool:
        return sum(map(holds, self.records())) >= self._count


def _runs(pid: int) -> bool:
    try:
        head, _, tail = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")
    except OSError:
        return False
    fields = tail.split()
    if not fields or fields[0] in b"ZXT" or int(fields[6]) & _PF_EXITING:
        return False
    if head.partition(b"(")[2] in _WRAPPERS:  # which outlives the process that writes by a moment
        with contextlib.suppress(OSError):
            children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            return bool(children) and all(_runs(int(child)) for child in children)
    return True
