"""Connects the tasks of one host, so that the first can start the ranks of all.

They meet at an abstract Unix socket, which needs no file and vanishes with its process. Only the same user is heard.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from typing import Final

from distroml.common.host.isolation.users import peer_of
from distroml.errors import Unavailable
from distroml.launcher.console import FAILED_EXIT
from distroml.launcher.rendezvous.waits import Wait
from distroml.launcher.started_by.slurm.plan import Layout, Task
from distroml.launcher.started_by.slurm.step import Step
from distroml.runtime.script.worker.processes.launcher_link import decode, encode

ARRIVAL_S: Final = 900.0
"""How long the tasks wait for each other. Imports from a busy network file system can take minutes."""
POLL_S: Final = 0.05
_ADVICE: Final = "to start distroml-run (with --standalone, a task runs by itself)"


class Neighbours:
    """The first task's connections to the other tasks of its host.

    Raises:
        Unavailable: they have not all arrived in time.
    """

    def __init__(self, step: Step, own: Task) -> None:
        self._connections: list[socket.socket] = []
        arrived = {own.local_index: own}
        if step.local_tasks > 1:
            self._gather(step, arrived)
        self.tasks = [arrived[index] for index in sorted(arrived)]

    def dismiss(self, verdict: Layout | int) -> None:
        """Tell the other tasks to go on by themselves in this layout, or to exit with this code."""
        while self._connections:
            with self._connections.pop() as connection, contextlib.suppress(OSError):
                connection.sendall(encode(verdict))

    def _gather(self, step: Step, arrived: dict[int, Task]) -> None:
        wait = Wait(ARRIVAL_S)
        with socket.socket(socket.AF_UNIX) as listener:
            try:
                listener.bind(_address(step))
            except OSError as error:
                raise Unavailable(f"The tasks of this host cannot meet: {error.strerror}. Give --standalone to run each by itself.") from None  # fmt: skip
            listener.listen(step.local_tasks)
            listener.settimeout(POLL_S)
            while missing := step.local_tasks - len(arrived):
                if why := wait.overdue(f"{missing} more of this host's Slurm tasks {_ADVICE}"):
                    raise Unavailable(why)
                with contextlib.suppress(TimeoutError):
                    self._admit(listener.accept()[0], arrived)

    def _admit(self, connection: socket.socket, arrived: dict[int, Task]) -> None:
        if _is_own_user(connection) and (message := _receive(connection)):
            task: Task = decode(message, Task)
            arrived[task.local_index] = task
            self._connections.append(connection)
        else:
            connection.close()


def hand_over(step: Step, own: Task) -> socket.socket:
    """Describe this task to the first of its host, and return the connection on which the verdict comes.

    Raises:
        Unavailable: that task has not arrived in time.
    """
    wait = Wait(ARRIVAL_S)
    while not (why := wait.overdue(f"this host's first Slurm task {_ADVICE}")):
        connection = socket.socket(socket.AF_UNIX)
        if connection.connect_ex(_address(step)) == 0 and _is_own_user(connection):
            connection.sendall(encode(own))
            return connection
        connection.close()
        time.sleep(POLL_S)
    raise Unavailable(why)


def await_verdict(connection: socket.socket) -> Layout | int:
    """Block until the first task dismisses this one. If it dies instead, the verdict is a failure."""
    with connection:
        message = _receive(connection)
    verdict: Layout | int = decode(message, Layout | int) if message else FAILED_EXIT
    return verdict


def _receive(connection: socket.socket) -> bytes:
    """Read a message, or return nothing if the other side has died before its end."""
    with contextlib.suppress(ConnectionError), connection.makefile("rb") as stream:
        message = stream.readline()
        return message if message.endswith(b"\n") else b""
    return b""


def _address(step: Step) -> str:
    return f"\0distroml-run/{os.getuid()}/{step.job_id}.{step.step_id}/{step.host_index}"


def _is_own_user(connection: socket.socket) -> bool:
    return peer_of(connection).uid == os.getuid()
