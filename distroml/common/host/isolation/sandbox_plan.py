"""What a sandbox is to be, as data that messages can carry; ``sandbox`` makes it. Pure."""

from __future__ import annotations

from msgspec import Struct


class User(Struct, frozen=True, kw_only=True):
    """Whom a process runs as."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()


class Sandbox(Struct, frozen=True, kw_only=True):
    """All paths are absolute."""

    user: User
    home: str
    hidden: tuple[str, ...] = ()
    """Files and directories that look empty."""
    replaced: dict[str, str] = {}
    """By path: the host's directory that appears there."""
    shown: tuple[str, ...] = ()
    """Directories that can be reached even below one that is hidden, replaced or closed to the user. Their own modes
    still apply."""
    devices: dict[str, str] = {}
    """By path: the device file that appears there."""
