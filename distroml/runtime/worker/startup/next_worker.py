"""A pre-forked process that waits to become the next worker.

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

from distroml.common.decoders import decode_msgpack
from distroml.common.host.memory import prefault
from distroml.runtime.control.forkserver_messages import Spawn
from distroml.runtime.control.worker_side.final_message import FinalMessage
from distroml.runtime.worker.startup import forked

NAME: Final = "next-worker"
"""The process name that ``ps`` shows while the process waits."""
MAX_SPAWN_BYTES: Final = 128 * 1024
"""The largest ``Spawn`` message that fits a socket's buffer. A larger one gets a regular fork."""


class NextWorker:
    """The forkserver's handle on a pre-forked process. The constructor forks.

    Args:
        example: the pid of a running worker, whose pages the process touches in advance while it waits.

    Raises:
        OSError: the fork failed.
    """

    def __init__(self, example: int | None) -> None:
        parent = os.getpid()
        self.last_words = FinalMessage()
        self._channel, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.setblocking(False)
        self._modules = len(sys.modules)
        with self.last_words.channel as heir, child_end:
            self.pid = os.fork()
            if self.pid == 0:
                _wait_for_spawn(child_end, heir, parent, example)

    def takes(self, spawn: Spawn, log: int) -> bool:
        """Make the process the worker for ``spawn``, and return whether that succeeded. If not, call ``end``.

        It fails if the process has died, the message is too large, or the forkserver has imported more modules since.
        """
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
        """Kill and reap the process."""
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
        forked.become_worker(decode_msgpack(message, type=Spawn), log, heir, parent)
    finally:
        os._exit(forked.CRASHED_EXIT)


def _take_faults(example: int, channel: socket.socket) -> None:
    """Pre-fault the memory pages that the worker ``example`` uses, so that the next worker starts faster.

    A spawn request stops this early.
    """
    asked = select.poll()
    asked.register(channel, select.POLLIN)
    with contextlib.suppress(OSError), contextlib.closing(prefault.used_by(example)) as spans:
        for span in spans:
            if asked.poll(0):
                return
            prefault.touch(span)
