"""The serializable description of a sandbox, which the module ``sandbox`` applies."""

from __future__ import annotations

from msgspec import Struct


class User(Struct, frozen=True, kw_only=True):
    """The Unix user and groups that a process runs as."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()


class Sandbox(Struct, frozen=True, kw_only=True):
    """The user and file system view of a confined process. All paths are absolute."""

    user: User
    home: str
    hidden: tuple[str, ...] = ()
    """Files and directories that look empty."""
    replaced: dict[str, str] = {}
    """Map from a path in the sandbox to the host directory that is mounted there."""
    shown: tuple[str, ...] = ()
    """Directories that stay reachable below a hidden, replaced or inaccessible parent. Their own modes still apply."""
    devices: dict[str, str] = {}
    """Map from a path in the sandbox to the device file that is mounted there."""
