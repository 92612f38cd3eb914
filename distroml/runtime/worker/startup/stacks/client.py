"""The client with which a starter finds or launches a stack's forkserver, and requests a worker from it."""

from __future__ import annotations

import contextlib
import hashlib
import os
import socket
import subprocess
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from distroml.errors import InvalidSpec, Unavailable
from distroml.runtime.control.forkserver_messages import Exited, Ready, Spawn, Unfit
from distroml.runtime.control.import_variables import read_at_import
from distroml.runtime.control.messages import FrameReader, WorkerPlan
from distroml.runtime.control.protocol import WORKER_PROTOCOL
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.worker.startup.stacks.registry import Entry
from distroml.runtime.workspace.stack import Stack

SERVER: Final = "distroml.runtime.worker.startup.stacks.server"
IDLE_S: Final = 300.0
"""How long an idle forkserver waits for the next job."""
RUN_IDLE_S: Final = 15.0
"""How long an idle forkserver that serves a single run waits for replacement workers."""
ATTEMPTS: Final = 2
"""The number of connection attempts. An idle forkserver may exit just as a starter connects."""
POLL_S: Final = 0.2
SHOWN_LINES: Final = 40

_Reply = Ready | Unfit | Exited


class Sharing(NamedTuple):
    """Which workers of one stack may have the same forkserver."""

    scope: tuple[str | int, ...]
    """A key that is equal for all workers that may share a forkserver."""
    idle_s: float


def sharing_of(plan: WorkerPlan, stack: Stack) -> Sharing:
    """Decide which workers may share a forkserver, and how long it may stay idle.

    Sharing is limited because workers inherit the cgroups and mounts of the process that launched the forkserver.
    """
    if plan.cgroups:
        return Sharing((plan.run_id, plan.worker), idle_s=0.0)
    if plan.sandbox is not None or stack.prefix:
        # A run that comes back to the node gets new directories, which old mounts do not show.
        inodes = (os.stat(path).st_ino for path in (plan.run_dir, "/tmp") if os.path.exists(path))
        return Sharing((plan.run_id, *inodes), RUN_IDLE_S)
    return Sharing((), IDLE_S)


class StackClient:
    """A client of the forkserver in a job's own Python environment. Call ``reserve``, ``start`` and then ``wait``."""

    _connection: socket.socket
    _frames: FrameReader[_Reply]

    def __init__(self, plan: WorkerPlan, stack: Stack) -> None:
        self._plan, self._stack = plan, stack
        self._sharing = sharing_of(plan, stack)
        self._node_pid = os.getppid()
        self._variables = read_at_import(plan, os.environ)
        key = (
            self._node_pid,
            stack.key,
            stack.python,
            stack.python_path,
            self._sharing.scope,
            self._variables,
        )
        name = hashlib.sha256(repr(key).encode()).hexdigest()[:20]
        self._entry = Entry(Path(plan.environments_dir).with_name("forkservers") / name)

    def reserve(self, check: Callable[[], None]) -> None:
        """Block until the forkserver has a process ready to become the worker, launching the forkserver if necessary.

        ``check`` is called periodically during the wait.

        Raises:
            InvalidSpec: adapters cannot run in the job's Python environment.
            Unavailable: the forkserver exits repeatedly.
        """
        for _ in range(ATTEMPTS):
            self._connection = self._entry.connect(self._launch, check)
            self._connection.settimeout(POLL_S)
            self._frames = FrameReader(_Reply)
            reply = self._receive(check)
            if isinstance(reply, Ready):
                if reply.torch_warning:
                    say(f"distroml: {reply.torch_warning}")
                return
            self._connection.close()
            last_line = self._show_log()
            if isinstance(reply, Unfit):
                raise self._refusal(reply.reason)
        raise Unavailable(
            f"{self._stack.python} on node '{self._plan.node}' ended while it imported torch and DistroML: "
            f"{last_line or 'it was killed, or took too long'}"
        )

    def start(self, spawn: Spawn, log: int, heir: socket.socket) -> None:
        """Start the worker by sending the reserved process its spawn request, log and final-message socket (``heir``)."""
        # Interpreters that the adapter starts must find DistroML beside the job's own modules.
        if "PYTHONPATH" in spawn.env:
            path = self._stack.environment({}, spawn.env)["PYTHONPATH"]
            spawn = replace(spawn, env=spawn.env | {"PYTHONPATH": path})
        self._connection.settimeout(None)
        with contextlib.suppress(ConnectionError):  # ``wait`` tells how it has ended
            socket.send_fds(self._connection, [b"\0"], [log, heir.fileno()])
            self._connection.sendall(msgspec.msgpack.encode(spawn))
            self._connection.shutdown(socket.SHUT_WR)

    def wait(self) -> int | None:
        """Return the worker's exit status, as in ``subprocess``; None if it has died with the forkserver."""
        reply = self._receive(lambda: None)
        return reply.status if isinstance(reply, Exited) else None

    def _launch(self, listener: socket.socket, log: BinaryIO) -> None:
        say(f"distroml: {self._stack.python} imports torch on node {self._plan.node}")
        directory = os.open(self._entry.path.parent, os.O_PATH)  # a container lacks its path
        options = {
            "protocol": WORKER_PROTOCOL,
            "listener": listener.fileno(),
            "entry": f"/proc/self/fd/{directory}/{self._entry.path.name}",
            "node-pid": self._node_pid,
            "idle-s": self._sharing.idle_s,
            "store": self._plan.store_for(self._plan.spec.checkpointing.store),
        }
        words = [self._stack.python, "-m", SERVER, *(f"--{k}={v}" for k, v in options.items())]
        listener.set_inheritable(True)
        os.set_inheritable(directory, True)
        process = subprocess.Popen(
            self._stack.command(words),
            env=self._stack.before_prefix(self._stack.environment(os.environ, self._variables)),
            stdout=log,
            stderr=log,
            close_fds=False,  # it inherits the locks that keep its environment from being evicted
            process_group=0,  # it outlives this starter
        )
        process.returncode = 0  # nobody waits for it
        os.close(directory)

    def _receive(self, check: Callable[[], None]) -> _Reply | None:
        """Return the newest reply, or None at the end of the connection."""
        while True:
            try:
                data = self._connection.recv(65_536)
            except TimeoutError:
                check()
                continue
            except ConnectionError:
                return None
            if not data:
                return None
            if replies := self._frames.feed(data):
                return replies[-1]

    def _show_log(self) -> str:
        """Copy the end of the forkserver's output into the job's log, and return its last line."""
        last = ""
        with contextlib.suppress(OSError), self._entry.log.open(errors="replace") as log:
            for last in deque(log, maxlen=SHOWN_LINES):
                say(last)
        return last.strip()

    def _refusal(self, reason: str) -> InvalidSpec:
        spec = self._plan.spec
        field = "image" if spec.image else "environment" if spec.environment else "python"
        return InvalidSpec(
            f"{field}: adapters cannot run with {self._stack.python} on node '{self._plan.node}': {reason}. "
            f"Give the job's {field} a torch that DistroML supports.",
            field=field,
        )
