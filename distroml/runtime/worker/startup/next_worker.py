"""A process that is forked before anybody asks for it, and waits to be told which worker it is.

Forking a process that has torch loaded takes 15 ms, its first page faults take longer, and all ranks of a job would wait for
both when one is replaced.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import sys
from typing import Final, NoReturn

import msgspec

from distroml.common.host.memory import prefault
from distroml.runtime.control.forkserver_messages import Spawn
from distroml.runtime.control.worker_side.final_message import FinalMessage
from distroml.runtime.worker.startup import forked

NAME: Final = "next-worker"
"""What ``ps`` shows while it waits."""
MAX_SPAWN_BYTES: Final = 128 * 1024
"""Fits a socket's buffer. For a larger plan, a process is forked as usual."""


class NextWorker:
    """The forkserver's side; making it forks.

    Args:
        example: the pid of a worker, whose page faults it takes while it waits.

    Raises:
        OSError: the fork failed.
    """

    def __init__(self, example: int | None) -> None:
        parent = os.getpid()
        self.last_words = FinalMessage()
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.setblocking(False)
        self._modules = len(sys.modules)
        with self.last_words.channel as heir, theirs:
            self.pid = os.fork()
            if self.pid == 0:
                _wait_for_spawn(theirs, heir, parent, example)

    def takes(self, spawn: Spawn, log: int) -> bool:
        """Make it this worker. False if it has died, or lacks what the forkserver has imported since: then ``end`` it."""
        message = msgspec.msgpack.encode(spawn)
        with self._channel:
            if len(message) > MAX_SPAWN_BYTES or len(sys.modules) != self._modules:
                return False
            try:
                socket.send_fds(self._channel, [message], [log])
            except OSError:
                return False
        return True

    def end(self) -> None:
        """Kill and reap it."""
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        self._channel.close()
        self.last_words.close()


def _wait_for_spawn(
    channel: socket.socket, heir: socket.socket, parent: int, example: int | None
) -> NoReturn:
    try:
        forked.leave_forkserver(parent)
        forked.close_inherited(but_for=(channel.fileno(), heir.fileno()))
        forked.set_name(NAME)
        if example is not None:
            _take_faults(example, channel)
        with channel:
            message, (log,), _, _ = socket.recv_fds(channel, MAX_SPAWN_BYTES, 1)
        os.set_inheritable(log, False)
        forked.become_worker(msgspec.msgpack.decode(message, type=Spawn), log, heir, parent)
    finally:
        os._exit(forked.CRASHED_EXIT)


def _take_faults(example: int, channel: socket.socket) -> None:
    """Until a spawn comes."""
    asked = select.poll()
    asked.register(channel, select.POLLIN)
    with contextlib.suppress(OSError), contextlib.closing(prefault.used_by(example)) as spans:
        for span in spans:
            if asked.poll(0):
                return
            prefault.touch(span)
