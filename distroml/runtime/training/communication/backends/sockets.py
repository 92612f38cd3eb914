"""Finds and shuts down the TCP sockets of a Gloo group, to unblock its threads.

Nothing in torch's interface frees a thread that is blocked in a Gloo operation: ``abort``, ``shutdown`` and timeouts
of the group do not reach it. ``shutdown(2)`` on the group's own connections does, at once and at both ends. They
are found by comparing this process's descriptors before and after the group was made.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Iterator

_NO_LINGER = struct.pack("ii", 0, 0)


def open_sockets() -> dict[str, int]:
    """Map the kernel name of each of this process's sockets (``socket:[inode]``, unique while open) to its descriptor."""
    descriptors: dict[str, int] = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            link = os.readlink(f"/proc/self/fd/{name}")
            if link.startswith("socket:"):
                descriptors[link] = int(name)
    return descriptors


def shut_down(names: frozenset[str] | None, but_for: frozenset[str] = frozenset()) -> int:
    """Shut down the TCP connections in ``names`` (all, if None) except ``but_for``, and return their number.

    Listening sockets are skipped, since a failing ``accept`` in Gloo would terminate the process. The descriptors stay
    open for Gloo to close.
    """
    count = 0
    for connection in _duplicates(names, but_for):
        with connection, contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
            count += 1
    return count


@contextlib.contextmanager
def reading_ended(names: frozenset[str] | None, but_for: frozenset[str]) -> Iterator[None]:
    """Shut down the reading side of TCP connections, so that Gloo can close them inside the block.

    Peers see the connections as open until this process exits. The arguments are those of ``shut_down``.
    """
    connections = list(_duplicates(names, but_for))
    for connection in connections:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RD)
    try:
        yield
    finally:
        for connection in connections:
            # Gloo asks for a reset when it closes a socket, which would discard what is still to be sent.
            with contextlib.suppress(OSError):
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
            connection.detach()


def _duplicates(names: frozenset[str] | None, but_for: frozenset[str]) -> Iterator[socket.socket]:
    for name, descriptor in open_sockets().items():
        if name in but_for or (names is not None and name not in names):
            continue
        try:
            duplicate = socket.socket(fileno=os.dup(descriptor))
        except OSError:
            continue
        if _is_connection(duplicate):
            yield duplicate
        else:
            duplicate.close()


def _is_connection(opened: socket.socket) -> bool:
    internet = opened.family in (socket.AF_INET, socket.AF_INET6)
    if not internet or opened.type != socket.SOCK_STREAM:
        return False
    with contextlib.suppress(OSError):
        return not opened.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    return False
