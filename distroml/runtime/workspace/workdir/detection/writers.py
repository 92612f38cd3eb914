"""Tracks whether the scripts that write to a working directory are alive, and how they exited.

A killed process closes its files just like one that finished writing them. A closed file therefore counts as complete
only if all scripts on the node are seen alive *afterwards*. Each worker maintains a status record of its own script,
which the others read.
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
"""The process flag that the kernel sets before it closes an exiting process's files."""
_WRAPPERS: Final = frozenset({b"sh", b"bash", b"dash", b"zsh", b"uv", b"make", b"timeout"})


class Status(IntEnum):
    """The status of one script."""

    RUNNING = 0
    INTERRUPTED = 1
    FAILED = 2
    """The script exited with an error of its own."""
    TERMINATED = 3
    """The script was asked to stop, and was killed by a signal."""
    STOPPED = 4
    """The script was asked to stop, and exited by itself."""
    DONE = 5


class ScriptsOutcome(Enum):
    """The combined outcome of all scripts on a node."""

    KILLED = auto()
    FAILED = auto()
    """One or more scripts exited with an error of their own."""
    STOPPED = auto()
    """All scripts stopped on request, and at least one had time to save."""
    DONE = auto()


class Record(NamedTuple):
    """The status record that a worker publishes for its script."""

    pid: int
    status: int = Status.RUNNING
    asked_ns: int = 0
    """The time of the stop request, if the script then exited without an error."""


class OwnWriter:
    """Publishes the status of this worker's script to the node's other workers. Thread-safe."""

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
    """Reads the status of all ``count`` scripts of one generation on this node."""

    def __init__(self, directory: Path, generation: int, count: int) -> None:
        self._directory, self._generation, self._count = directory, generation, count

    def records(self) -> list[Record]:
        records = []
        for path in self._directory.glob(f"{self._generation}.*"):
            with contextlib.suppress(OSError, struct.error):
                records.append(Record(*_RECORD.unpack(path.read_bytes())))
        return records

    def are_healthy(self) -> bool:
        """Return whether every script is running or has succeeded, so that none left a file half written."""
        return self._all(
            lambda record: (
                record.status == Status.DONE
                or (record.status == Status.RUNNING and runs(record.pid))
            )
        )

    def have_reached(self, status: Status) -> bool:
        return self._all(lambda record: record.status >= status)

    def ending(self) -> ScriptsOutcome:
        """Return the combined outcome of the scripts."""
        if self.have_reached(Status.DONE):
            return ScriptsOutcome.DONE
        statuses = {record.status for record in self.records()}
        if Status.STOPPED in statuses and self.have_reached(Status.TERMINATED):
            return ScriptsOutcome.STOPPED
        return ScriptsOutcome.FAILED if Status.FAILED in statuses else ScriptsOutcome.KILLED

    def chose_to_write(self, modified_ns: int) -> bool:
        """Return whether all scripts were asked to stop before ``modified_ns`` and then exited cleanly.

        In that case, no signal interrupted the write.
        """
        return self._all(lambda record: 0 < record.asked_ns < modified_ns)

    def _all(self, holds: Callable[[Record], bool]) -> bool:
        return sum(map(holds, self.records())) >= self._count


def runs(pid: int) -> bool:
    """Return whether a process is alive and not stopped or exiting; for a wrapper, its children too."""
    stat = stat_of(pid)
    if stat is None or stat.state in "ZXT" or stat.flags & _PF_EXITING:
        return False
    if stat.name in _WRAPPERS:  # a wrapper briefly outlives the child that writes
        with contextlib.suppress(OSError):
            children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            return bool(children) and all(runs(int(child)) for child in children)
    return True
