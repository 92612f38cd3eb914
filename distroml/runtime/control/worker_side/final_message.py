"""Delivers a worker's final message even if the worker crashes while exiting.

User exit handlers may crash the process or call ``os._exit`` after training has completed. So the worker first passes
its final message and its agent connection to the forkserver, which sends the message once the process is gone. A
duplicate is harmless to the agent.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
import struct

SEND_TIMEOUT_S = 1.0
"""The timeout for sending a final message, so that an unresponsive agent cannot block the forkserver."""
MAX_MESSAGE_BYTES = 1024 * 1024
_DESCRIPTOR = struct.Struct("i")


class FinalMessage:
    """The forkserver's mailbox for one worker's final message."""

    def __init__(self) -> None:
        self._inbox, self.channel = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        """The socket pair. The worker inherits ``channel`` and passes it to ``leave``."""
        self._inbox.setblocking(False)

    def pass_on(self) -> None:
        """Forward the exited worker's final message to its agent, if it left one."""
        # Use mmap, because workers that are forked later would inherit a copy on the heap.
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
        # The worker chose this descriptor, and other socket types could act with the writer's privileges.
        if (agent.family, agent.type) == (socket.AF_UNIX, socket.SOCK_STREAM):
            agent.settimeout(SEND_TIMEOUT_S)
            agent.sendall(message)


def leave(channel: socket.socket, message: bytes, agent: socket.socket) -> None:
    """Pass ``message`` to the forkserver, to be sent to ``agent`` after this worker exits.

    Call this at most once.
    """
    with contextlib.suppress(OSError):  # then only a process that exits gracefully can send it
        socket.send_fds(channel, [message], [agent.fileno()])
