"""The scripts that write in one working directory: whether they all live, and how they have ended.

A process that is killed closes its files like one that is done with them. So a closed file counts only if all scripts of the node
are seen to live *afterwards*. Each worker keeps a record of its own script, which the others read.
"""

from __future__ import annotations

import contextlib
import os
import struct
import threading
from collections.abc import Callable
from enum import Enum, IntEnum, auto
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.host.process_tree import stat_of
from distroml.runtime.control.messages import Join

_RECORD: Final = struct.Struct("<3q")
_PF_EXITING: Final = 0x4
"""Set by the kernel before it closes the files of a process."""
_WRAPPERS: Final = frozenset({b"sh", b"bash", b"dash", b"zsh", b"uv", b"make", b"timeout"})


class Status(IntEnum):
    """The status of one script."""

    RUNNING = 0
    INTERRUPTED = 1
    FAILED = 2
    """It ended with an error of its own."""
    TERMINATED = 3
    """It was asked to end, and a signal ended it."""
    STOPPED = 4
    """It was asked to end, and did so by itself."""
    DONE = 5


class Scripts(Enum):
    """What has become of all scripts of a node."""

    KILLED = auto()
    FAILED = auto()
    """One of them ended with an error of its own."""
    STOPPED = auto()
    """They stopped on request, and some had time to save."""
    DONE = auto()


class Record(NamedTuple):
    """What a worker says of its script."""

    pid: int
    status: int = Status.RUNNING
    asked_ns: int = 0
    """When it was asked to stop, if it then ended without an error."""


class OwnWriter:
    """This worker's script; thread-safe."""

    def __init__(self, directory: Path, join: Join, pid: int) -> None:
        self._path = directory / f"{join.generation}.{join.rank}"
        self._record = Record(pid)
        self._lock = threading.Lock()
        self._update()

    def become(self, status: Status, asked_ns: int = 0) -> None:
        if status > self._record.status:
            self._update(status=status, asked_ns=asked_ns)

    def _update(self, **changes: int) -> None:
        # Without a record no file is considered closed, which is safe.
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

    def are_healthy(self) -> bool:
        """Whether each one runs or has done its work, so that none has left a file half written."""
        return self._all(
            lambda one: (
                one.status == Status.DONE or (one.status == Status.RUNNING and runs(one.pid))
            )
        )

    def have_reached(self, status: Status) -> bool:
        return self._all(lambda one: one.status >= status)

    def ending(self) -> Scripts:
        """How they ended."""
        if self.have_reached(Status.DONE):
            return Scripts.DONE
        statuses = {one.status for one in self.records()}
        if Status.STOPPED in statuses and self.have_reached(Status.TERMINATED):
            return Scripts.STOPPED
        return Scripts.FAILED if Status.FAILED in statuses else Scripts.KILLED

    def chose_to_write(self, modified_ns: int) -> bool:
        """Whether all had been asked to stop by then and ended cleanly, so that no signal cut this write short."""
        return self._all(lambda one: 0 < one.asked_ns < modified_ns)

    def _all(self, holds: Callable[[Record], bool]) -> bool:
        return sum(map(holds, self.records())) >= self._count


def runs(pid: int) -> bool:
    stat = stat_of(pid)
    if stat is None or stat.state in "ZXT" or stat.flags & _PF_EXITING:
        return False
    if stat.name in _WRAPPERS:  # which outlives the process that writes by a moment
        with contextlib.suppress(OSError):
            children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            return bool(children) and all(runs(int(child)) for child in children)
    return True
