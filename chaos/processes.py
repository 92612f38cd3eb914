"""Finds the processes under test by a mark in their environment, and signals them safely.

Pids can be reused, so a process is identified by its pid and start time. Signals go through a pidfd that is opened
before the start time is checked.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Mapping
from enum import StrEnum
from pathlib import Path

from msgspec import Struct

from chaos.pidfds import pidfd_open, pidfd_send_signal
from chaos.scripts import witness
from distroml.runtime.worker.startup import next_worker

MARK = "CHAOS_RUN"
"""Variable that every process of a run inherits; its value names the harness, see ``own_mark``."""
NODE = "CHAOS_NODE"
"""Variable with the name of the node that a process belongs to."""
ROOT = Path(__file__).resolve().parent.parent
"""The directory that contains this package, for the ``PYTHONPATH`` of child processes."""
_PROC = Path("/proc")
_START_TIME = 19
"""The index of the start time among the fields that follow the command name in ``/proc/PID/stat``."""
_STATE, _PARENT = 0, 1


def environ_of(mark: str, environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the environment for a child process, with the run's mark and with this package on ``PYTHONPATH``."""
    paths = [str(ROOT), *filter(None, [environ.get("PYTHONPATH")])]
    return {**environ, MARK: mark, "PYTHONPATH": os.pathsep.join(paths)}


class Role(StrEnum):
    """The role of a process within a node."""

    AGENT = "agent"
    FORKSERVER = "forkserver"
    WORKER = "worker"
    SCRIPT = "script"
    STANDBY = "standby"
    """A script that does not know its generation yet."""
    CHILD = "child of a script"
    OTHER = "other"


class Process(Struct, frozen=True):
    """One process that carried the mark of a run when it was seen."""

    pid: int
    started: int
    """The start time, in clock ticks since boot."""
    mark: str
    node: str
    role: Role
    name: str = ""
    parent: int = 0

    def signal(self, number: int) -> bool:
        """Send a signal. Return False if the process has exited."""
        try:
            descriptor = pidfd_open(self.pid)
        except ProcessLookupError:
            return False
        try:
            if start_time(self.pid) != self.started:
                return False
            pidfd_send_signal(descriptor, number)
        except ProcessLookupError:
            return False
        finally:
            os.close(descriptor)
        return True

    def kill(self) -> bool:
        """Send SIGKILL. Return False if the process has exited."""
        return self.signal(signal.SIGKILL)

    @property
    def alive(self) -> bool:
        """Whether the process still exists and is not a zombie."""
        return start_time(self.pid) == self.started


def start_time(pid: int) -> int | None:
    """Return the start time of a process in clock ticks since boot, or None if it has exited."""
    try:
        fields = _stat(pid)
    except OSError:
        return None
    return None if fields[_STATE] in ("Z", "X") else int(fields[_START_TIME])


def _stat(pid: int) -> list[str]:
    return (_PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()


def own_mark() -> str:
    """Return ``PID-STARTTIME``, which identifies this process uniquely since boot."""
    return f"{os.getpid()}-{start_time(os.getpid())}"


def owner_lives(mark: str) -> bool:
    """Return whether the harness with this mark is still running."""
    pid, _, started = mark.partition("-")
    if not (pid.isdecimal() and started.isdecimal()):
        return False
    return start_time(int(pid)) == int(started)


def marked(mark: str | None = None) -> Iterator[Process]:
    """Yield all other processes that carry this mark, or any mark if it is None."""
    for entry in _PROC.iterdir():
        if entry.name.isdecimal() and int(entry.name) != os.getpid():
            process = _look(int(entry.name))
            if process is not None and mark in (None, process.mark):
                yield process


def _look(pid: int) -> Process | None:
    started = start_time(pid)
    directory = _PROC / str(pid)
    try:
        variables = (directory / "environ").read_bytes().decode(errors="replace")
        if MARK not in variables:  # fast path, since waiting faults scan often
            return None
        environ = dict(part.split("=", 1) for part in variables.split("\0") if "=" in part)
        command = (directory / "cmdline").read_bytes().decode(errors="replace").split("\0")
        name = (directory / "comm").read_text().strip()
        parent = int(_stat(pid)[_PARENT])
    except OSError:
        return None
    if started is None or MARK not in environ:
        return None
    return Process(
        pid, started, environ[MARK], environ.get(NODE, ""), _role(command, name), name, parent
    )


def _role(command: list[str], name: str) -> Role:
    """Infer a process's role from its command line and process name."""
    if any(part.endswith(".forkserver") for part in command) and name != next_worker.NAME:
        return Role.WORKER if name.startswith("dml-") else Role.FORKSERVER
    if any(part in ("chaos.under_test.node", "distroml.node") for part in command):
        return Role.AGENT
    if any(part.startswith("chaos.scripts.") for part in command):
        if name in (witness.RUNNING, witness.SAVING):
            return Role.SCRIPT
        return Role.CHILD if name == witness.CHILD else Role.STANDBY
    return Role.OTHER
