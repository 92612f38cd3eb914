"""The control groups that limit this process, of either version, as the kernel shows them (cgroups(7)).

Limits of ancestor groups apply too, as far up as they are visible: a container sees only its own
subtree.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from msgspec import Struct

from distroml.common.files import read_small

_ESCAPED = re.compile(r"\\([0-7]{3})")
_ENTIRE = PurePosixPath("/")


class Mount(Struct, frozen=True):
    """A control group hierarchy, or a subtree of it, that is mounted at ``at``."""

    at: PurePosixPath
    shown: PurePosixPath
    """The group that appears at the mount point."""
    controllers: frozenset[str]
    """The controllers of a version 1 hierarchy; empty for version 2, which has all in one
    hierarchy."""


class Groups(Struct, frozen=True):
    """The groups of one controller that this process is in."""

    version: int
    directories: tuple[Path, ...] = ()
    """The groups' directories, from the process's own group up to the topmost visible one."""

    def read(self, name: str) -> Iterator[tuple[Path, str]]:
        """Yield the directory and contents of the file ``name`` for each group that has the file.

        The root group usually does not have it.
        """
        for directory in self.directories:
            text = read_text(directory / name)
            if text:
                yield directory, text


def groups_of(controller: str, root: Path = Path("/")) -> Groups:
    """Return this process's control groups for a controller such as ``memory``.

    A host may have some controllers in cgroup v1 and others in v2.

    Args:
        root: the file system root; overridden in tests.
    """
    mounts = mounts_in(read_text(root / "proc/self/mountinfo"))
    for line in read_text(root / "proc/self/cgroup").splitlines():
        _, names, path = line.split(":", 2)
        if controller in names.split(","):
            matching = [mount for mount in mounts if controller in mount.controllers]
            if matching:
                return Groups(1, _directories(root, matching, path))
    for line in read_text(root / "proc/self/cgroup").splitlines():
        if line.startswith("0::"):
            matching = [mount for mount in mounts if not mount.controllers]
            return Groups(2, _directories(root, matching, line[3:]))
    return Groups(0)


def mounts_in(mountinfo: str) -> list[Mount]:
    """Parse the control group mounts from the contents of ``/proc/self/mountinfo`` (proc_pid_mountinfo(5))."""
    mounts = []
    for line in mountinfo.splitlines():
        general, _, special = line.partition(" - ")
        places, kind = general.split(" "), special.split(" ")
        if kind[0] not in ("cgroup", "cgroup2") or len(places) < 5:
            continue
        controllers = frozenset(kind[-1].split(",") if kind[0] == "cgroup" else ())
        shown, at = (PurePosixPath(_ESCAPED.sub(_character, text)) for text in places[3:5])
        mounts.append(Mount(at, shown, controllers))
    return mounts


def _character(match: re.Match[str]) -> str:
    return chr(int(match[1], 8))


def _directories(root: Path, mounts: list[Mount], path: str) -> tuple[Path, ...]:
    """Return the directories of the group ``path`` and of its visible ancestors."""
    own = PurePosixPath(path)
    for mount in sorted(mounts, key=lambda mount: len(mount.shown.parts), reverse=True):
        if own.is_relative_to(mount.shown) and ".." not in own.parts:
            top, below = root / mount.at.relative_to(_ENTIRE), own.relative_to(mount.shown)
            return tuple(top / part for part in (below, *below.parents))
    # The group's path lies outside the visible hierarchy, as in a container that sees the host's
    # cgroup paths.
    return tuple(root / mount.at.relative_to(_ENTIRE) for mount in mounts[:1])


def read_text(path: Path) -> str:
    """Read a small kernel file; empty if it is missing or unreadable."""
    try:
        return read_small(path).decode().strip()
    except (OSError, UnicodeDecodeError):
        return ""
