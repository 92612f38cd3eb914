"""Who can read and write the states in a folder. A bucket's own policy decides that for a bucket."""

from __future__ import annotations

import grp
import os
import pwd
import re
import stat
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.files import make_directory
from distroml.runtime.checkpoint.kept.format import HOSTS, PACKS, RUNS, STATES
from distroml.runtime.storage.stores.file import TEMPORARY_PREFIX

PRIVATE: Final = 0o700
_FOLDERS: Final = (STATES, PACKS, "appends", RUNS, HOSTS)
_OF_RUNS: Final = re.compile(r"hosts|\..*|\d+\.\S+|.*\.(?:json|pinned|doomed)")
"""What DistroML puts into ``runs``, which is also a common name for a project's own folder."""
MAX_DEPTH: Final = 2
"""How far below ``states`` and ``packs`` the files are."""


class Trusted(NamedTuple):
    """The users and groups that may write a state without being strangers."""

    users: frozenset[int]
    groups: frozenset[int]
    has_modes: bool = True
    """Whether the file system's permissions mean anything."""


class Entry(NamedTuple):
    """A file or folder of a state."""

    user: int
    group: int
    mode: int
    way_in: int
    """The permission bits that all folders between it and the state directory have, that one included."""


def stranger_of(entry: Entry, trusted: Trusted) -> str:
    """Say which stranger can write an entry, as in ``user bob``, or return an empty string."""
    if not trusted.has_modes:
        return ""
    if entry.mode & stat.S_IWOTH and entry.way_in & stat.S_IXOTH:
        return "every user"
    if entry.user not in trusted.users:
        return f"user {_user_name(entry.user)}"
    may_enter = entry.way_in & (stat.S_IXGRP | stat.S_IXOTH)
    if entry.mode & stat.S_IWGRP and may_enter and entry.group not in trusted.groups:
        return f"group {_group_name(entry.group)}"
    return ""


def open_to_strangers(root: Path, script: str, *, may_write: bool) -> str:
    """Say which stranger can write which file of the states, or return an empty string.

    The directory itself may be open, as volumes and ``/tmp`` are: what a stranger puts there belongs to the stranger.

    Args:
        script: its owner is trusted, who can run any code as this user anyway.
        may_write: whether a temporary file may show what the file system makes of this user's files.
    """
    users, groups = {0, os.geteuid()}, {0, os.getegid(), *os.getgroups()}
    with suppress(OSError):
        found = os.stat(script if os.path.isfile(script) else os.curdir)
        users, groups = users | {found.st_uid}, groups | {found.st_gid}
    trusted = Trusted(frozenset(users), frozenset(groups))
    suspects = [(path, entry) for path, entry in _entries(root) if stranger_of(entry, trusted)]
    if suspects and may_write:
        trusted = _with_own_file(root, trusted)
    for path, entry in suspects:
        if stranger := stranger_of(entry, trusted):
            return f"{stranger} can write {path}"
    return ""


def closed_folder(root: Path) -> str:
    """Say which folder of the states this user cannot read, or return an empty string. It would seem empty."""
    for path in (root, root / STATES, root / PACKS, root / RUNS):
        if os.path.isdir(path) and not os.access(path, os.R_OK | os.X_OK):
            return f"{path} belongs to user {_user_name(path.stat().st_uid)}, who has not shared it"
    return ""


def create(root: Path) -> None:
    """Create a state directory that only this user can enter, unless it exists."""
    make_directory(root.parent)
    root.mkdir(PRIVATE, exist_ok=True)


def close(root: Path, *, is_first_use: bool) -> bool:
    """Create the folders of a state directory for this user alone, and return whether an existing one was closed.

    The directory itself stays as it is, since it may be a project's. Its group keeps its rights if the directory is
    setgid or has an ACL.

    Args:
        is_first_use: also close existing folders. Later on, their permissions are the user's choice.
    """
    allowed, has_closed = PRIVATE | stat.S_IRWXG * _is_shared(root), False
    for path in (root / name for name in _FOLDERS):
        path.mkdir(allowed, exist_ok=True)
        mode = stat.S_IMODE(path.stat().st_mode)
        wanted = mode & (allowed | ~0o777)
        is_own = path.name != RUNS or all(map(_OF_RUNS.fullmatch, os.listdir(path)))
        if is_first_use and is_own and wanted != mode:
            with suppress(OSError):  # it is another user's, or the file system has no permissions
                path.chmod(wanted)
                has_closed |= stat.S_IMODE(path.stat().st_mode) == wanted
    return has_closed


def _is_shared(root: Path) -> bool:
    mode, has_acl = root.stat().st_mode, False
    with suppress(OSError, AttributeError):
        has_acl = any("posix_acl" in name for name in os.listxattr(root))
    return bool(mode & stat.S_IXGRP and (mode & stat.S_ISGID or has_acl))


def _entries(root: Path) -> Iterator[tuple[Path, Entry]]:
    def walk(path: Path, way_in: int, depth: int) -> Iterator[tuple[Path, Entry]]:
        with suppress(OSError):  # a run may delete it, and what cannot be read is not loaded
            found = path.stat()
            yield path, Entry(found.st_uid, found.st_gid, found.st_mode, way_in)
            if stat.S_ISDIR(found.st_mode) and depth < MAX_DEPTH:
                for inner in sorted(path.iterdir()):
                    yield from walk(inner, way_in & found.st_mode, depth + 1)

    with suppress(OSError):
        for name in (STATES, PACKS):
            yield from walk(root / name, root.stat().st_mode, 0)


def _with_own_file(root: Path, trusted: Trusted) -> Trusted:
    """Allow for a file system that maps users, as NFS does with root, or that has the same permissions for all files."""
    with suppress(OSError), tempfile.NamedTemporaryFile(dir=root, prefix=TEMPORARY_PREFIX) as file:
        own = os.fstat(file.fileno())
        has_modes = not own.st_mode & stat.S_IWOTH
        return Trusted(trusted.users | {own.st_uid}, trusted.groups | {own.st_gid}, has_modes)
    return trusted


def _user_name(user: int) -> str:
    with suppress(KeyError):
        return pwd.getpwuid(user).pw_name
    return str(user)


def _group_name(group: int) -> str:
    with suppress(KeyError):
        return grp.getgrgid(group).gr_name
    return str(group)
