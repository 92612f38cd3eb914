"""Lookup of the Unix user at the other end of a TCP connection within this host."""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_ESTABLISHED: Final = "01"
_NO_INODE: Final = "0"
_TABLES: Final = (("/proc/net/tcp", ""), ("/proc/net/tcp6", "::ffff:"))
_UNMAPPED_UID: Final = Path("/proc/sys/kernel/overflowuid")

Address = tuple[str, int]


def user_at(peer: Address, own: Address) -> int | None:
    """Return the user whose socket at ``peer`` is connected to ``own``, or None if the kernel does not show one.

    Both are IPv4 addresses. It reads the table of all connections, which can take a while.
    """
    for table, mapped in _TABLES:
        with contextlib.suppress(OSError), open(table) as rows:
            uid = owner_in(rows, _as_listed(mapped, peer), _as_listed(mapped, own))
            if uid is not None:
                # All users from outside a user namespace share one number in it.
                return None if uid == int(_UNMAPPED_UID.read_text()) else uid
    return None


def owner_in(rows: Iterable[str], local: str, remote: str) -> int | None:
    """Return the owner of an open connection in the rows of ``/proc/net/tcp``. Closed ones are listed as root's."""
    for row in rows:
        fields = row.split()
        if fields[1:4] == [local, remote, _ESTABLISHED] and fields[9] != _NO_INODE:
            return int(fields[7])
    return None


def _as_listed(mapped: str, address: Address) -> str:
    packed = socket.inet_pton(socket.AF_INET6 if mapped else socket.AF_INET, mapped + address[0])
    words = "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", packed))
    return f"{words}:{address[1]:04X}"
