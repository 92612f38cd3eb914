"""Connects a worker to the ``distroml-run`` that has started its node.

The job says nothing about how its script is run there. Each host's launcher has its own command, environment and standard
streams, and hands them to its workers over a Unix socket in its private directory.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import socket
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.common.decoders import convert
from distroml.runtime.script.inside.injected.line import FINISHED, LAUNCHER
from distroml.runtime.script.worker.processes.descendants import end_all
from distroml.runtime.script.worker.processes.torchrun_env import of_role

SOCKET: Final = "launcher.sock"

_T = TypeVar("_T")


class LocalRank(Struct, frozen=True):
    """The command and environment variables of one rank on the launcher's host."""

    command: list[str]
    variables: dict[str, str]
    """Environment variables that override those set by the worker."""
    cpus: tuple[int, ...] = ()
    """The CPUs to which the rank is bound, if any."""
    inherited: dict[str, str] = {}
    """The variables in which the rank's own Slurm task differs from the launcher. The worker's override them."""


class Greeting(Struct, frozen=True):
    """The launcher's first message to a worker, sent after the descriptors of its standard streams."""

    environment: dict[str, str]
    ranks: list[LocalRank]
    store: tuple[str, int] | None
    """The address at which torch's store should listen, if rank 0 is on this host."""
    role: int = 0
    """The checksum of this host's ``--role``."""
    has_state: bool = False
    """Whether ``--state-dir`` has a state to resume from."""
    takes_spares: bool = False
    """Whether other hosts can join the run as spares."""
    aliases: dict[str, str] = {}
    """The scheduler's variables that follow the rank, each with the variable of torchrun whose value it gets."""
    ignored_signals: tuple[int, ...] = ()
    """The signals that do nothing to a script unless it handles them."""


class LogFiles(Struct, frozen=True):
    """The files that one start of a rank writes. An empty path leaves the default."""

    stdout: str = ""
    stderr: str = ""
    error_file: str = ""


class Starting(Struct, frozen=True, tag=True):
    """A request for the ``LogFiles`` of a script about to start. A stopping launcher does not respond."""

    rank: int
    local_rank: int
    attempt: int


class Started(Struct, frozen=True, tag=True):
    """A notification that a script is running, as the leader of its own session."""

    pid: int


class Ending(Struct, frozen=True, tag=True):
    """A notification that a script has exited or is about to be killed.

    The response is whether the launcher has signaled the script. If so, it is sent only after the script has exited.
    """

    pid: int


class Finished(Struct, frozen=True, tag=True):
    """A notification that a script has succeeded, so that the rest of its process group is not the launcher's to end."""

    pid: int


class Warns(Struct, frozen=True, tag=True):
    """A warning about a script for the terminal. The launcher prints each kind once, whichever ranks repeat it."""

    text: str
    kind: str = ""
    """What makes two warnings the same, unless that is their text."""


class IsCalm(Struct, frozen=True, tag=True):
    """A notification that a script has become calm (``worker.calm``), or no longer is. It has no response."""

    value: bool


Request = Starting | Started | Ending | Finished | Warns | IsCalm


def encode(message: object) -> bytes:
    """Encode a message as one line. msgspec would refuse arguments and variables that are not UTF-8."""
    return json.dumps(msgspec.to_builtins(message)).encode() + b"\n"


def decode(data: bytes, kind: Any) -> Any:
    return convert(json.loads(data), kind)


class LauncherLink:
    """A worker's connection to ``distroml-run``. Use it only on the main thread."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(os.path.join(directory, SOCKET))
        self.streams = tuple(socket.recv_fds(self._socket, 1, 3)[1])
        """Descriptors of the launcher's stdin, stdout and stderr."""
        self._answers = self._socket.makefile("rb")
        self.greeting: Greeting = decode(self._answers.readline(), Greeting)
        self._is_calm = False
        threading.Thread(target=self._end_with_launcher, name="launcher", daemon=True).start()

    @classmethod
    def connect(cls) -> LauncherLink | None:
        """Connect to this node's launcher, if it has one."""
        return cls(os.environ[LAUNCHER]) if LAUNCHER in os.environ else None

    def learn_roles(self, roles: Sequence[int], rank: int) -> None:
        """Add the variables that depend on the roles of all ranks to the greeting."""
        variables = of_role(roles, rank)
        ranks = [replace(own, variables=own.variables | variables) for own in self.greeting.ranks]
        self.greeting = replace(self.greeting, ranks=ranks)

    def bind(self, local_rank: int) -> None:
        """Bind this thread to the CPUs of a local rank.

        The script and its standby process inherit the binding, so they have it before their first import.
        """
        if cpus := self.greeting.ranks[local_rank].cpus:
            with contextlib.suppress(OSError):  # a scheduler may have taken them away
                os.sched_setaffinity(0, cpus)

    def starting(self, rank: int, local_rank: int, attempt: int) -> LogFiles:
        """Return the log files of a script that is about to start, and bind this thread to the script's CPUs."""
        self.bind(local_rank)
        return self._ask(Starting(rank, local_rank, attempt), LogFiles)

    def started(self, pid: int) -> None:
        self._ask(Started(pid), type(None))

    @contextlib.contextmanager
    def leaving_alone(self, pid: int, start: str) -> Iterator[None]:
        """Keep the launcher from ending what a finished script has left running, unless the run fails.

        Args:
            start: the name of the script's directory.

        Raises:
            OSError: that cannot be recorded.
        """
        (record := Path(self._directory, FINISHED + start)).touch()
        self._ask(Finished(pid), type(None))
        yield
        record.unlink(missing_ok=True)

    def warn(self, text: str, kind: str = "") -> None:
        self._ask(Warns(text, kind), type(None))

    def note_calm(self, is_calm: bool) -> None:
        if is_calm != self._is_calm:
            self._is_calm = is_calm
            self._socket.sendall(encode(IsCalm(is_calm)))

    def await_shutdown(self, pid: int) -> bool:
        """If the launcher has signalled this script, wait until it has ended and return True."""
        return self._ask(Ending(pid), bool)

    def _ask(self, request: Request, kind: type[_T]) -> _T:
        self._socket.sendall(encode(request))
        response: _T = decode(self._answers.readline(), kind)
        return response

    def _end_with_launcher(self) -> None:
        """Wait for the launcher to disconnect, then kill all descendants and exit.

        This leaves no script behind even if the launcher was killed together with its cleanup process.
        """
        closed = select.poll()
        closed.register(self._socket, select.POLLHUP)
        closed.poll()
        try:
            end_all()
        finally:
            os._exit(1)
