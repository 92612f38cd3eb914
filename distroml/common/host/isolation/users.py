"""Lookup of Unix users by name or number, and of the peer of a Unix socket."""

from __future__ import annotations

import grp
import os
import pwd
import socket
import struct
from typing import NamedTuple

from distroml.common.host.isolation.sandbox_plan import User

MAX_ID = 2**32 - 2
"""The largest valid user or group id. The next value is -1, which ``setresuid`` takes as "no change"."""
_CREDENTIALS = struct.Struct("iII")


class Peer(NamedTuple):
    """The credentials of a Unix socket's peer (``SO_PEERCRED`` in unix(7))."""

    pid: int
    uid: int
    gid: int


def peer_of(connection: socket.socket) -> Peer:
    """Return the credentials of the process at the other end of a Unix socket, as the kernel reports them."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return Peer(*_CREDENTIALS.unpack(credentials))


def find_user(text: str) -> User:
    """Resolve a ``USER[:GROUP]`` string. A numeric user needs no account; its group then defaults to the same number.

    Raises:
        ValueError: there is no such user or group.
    """
    name, _, group = (part.strip() for part in text.partition(":"))
    uid, gid = _number(name), _find_group(group) if group else None
    try:
        account = pwd.getpwnam(name) if uid is None else pwd.getpwuid(uid)
    except KeyError:
        if uid is None:
            raise ValueError(f"this host has no user '{name}'") from None
        return User(name=name, uid=uid, gid=uid if gid is None else gid)
    gid = account.pw_gid if gid is None else gid
    groups = tuple(sorted(os.getgrouplist(account.pw_name, gid)))
    return User(name=account.pw_name, uid=account.pw_uid, gid=gid, groups=groups)


def _find_group(name: str) -> int:
    number = _number(name)
    try:
        return grp.getgrnam(name).gr_gid if number is None else number
    except KeyError:
        raise ValueError(f"this host has no group '{name}'") from None


def _number(text: str) -> int | None:
    return int(text) if text.isdecimal() and int(text) <= MAX_ID else None
