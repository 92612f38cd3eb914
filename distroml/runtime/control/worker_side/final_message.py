"""The forkserver keeps a worker's last message while the user's program ends.

Exit handlers are the user's code: they may crash the process or call ``os._exit``, after minutes or days of training
that were all done. So the worker first leaves its last message with the forkserver, and the connection to the agent
with it. Once the process is gone the forkserver sends the message there; an agent that has received it already learns
nothing new.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
import struct

SEND_TIMEOUT_S = 1.0
"""How long an agent that does not read can hold up the forkserver."""
MAX_MESSAGE_BYTES = 1024 * 1024
_DESCRIPTOR = struct.Struct("i")


class FinalMessage:
    """The forkserver's side of one worker's channel, in which the message waits."""

    def __init__(self) -> None:
        self._inbox, self.channel = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        """The worker inherits the second for ``leave``."""
        self._inbox.setblocking(False)

    def pass_on(self) -> None:
        """Send the last message of the worker, which has ended, if it left one."""
        # Not on the heap, where workers that are forked later would find it.
        with contextlib.suppress(OSError), mmap.mmap(-1, MAX_MESSAGE_BYTES) as buffer:
            size, rights, _, _ = self._inbox.recvmsg_into(
                [buffer], socket.CMSG_LEN(_DESCRIPTOR.size)
            )
            for _, _, data in rights:
                with memoryview(buffer)[:size] as message:
                    _send(message, *_DESCRIPTOR.unpack(data))

    def close(self) -> None:
        self._inbox.close()


def _send(message: memoryview, descriptor: int) -> None:
    try:
        agent = socket.socket(fileno=descriptor)
    except OSError:
        os.close(descriptor)
        raise
    with agent:
        # The worker chose the socket, and other kinds act on the privileges of who writes.
        if (agent.family, agent.type) == (socket.AF_UNIX, socket.SOCK_STREAM):
            agent.settimeout(SEND_TIMEOUT_S)
            agent.sendall(message)


def leave(channel: socket.socket, message: bytes, agent: socket.socket) -> None:
    """In the worker, once: have ``message`` sent to ``agent`` when this process has ended."""
    with contextlib.suppress(OSError):  # then only a process that exits gracefully can send it
        socket.send_fds(channel, [message], [agent.fileno()])
