"""Which kind of file system a path is on, from ``/proc/self/mountinfo`` (proc_pid_mountinfo(5))."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.host.process_tree import read_proc

_OF_NETWORKS: Final = frozenset(
    {
        *("9p", "afs", "beegfs", "ceph", "cifs", "dvs", "gpfs", "lustre", "nfs", "nfs4", "panfs"),
        *("pvfs2", "smb3", "wekafs", "ceph-fuse", "daos", "glusterfs", "juicefs", "sshfs"),
    }
)
_OF_ONE_HOST: Final = frozenset({"overlay", "fuse-overlayfs", "ramfs", "squashfs", "tmpfs"})


class Mount(NamedTuple):
    """A mounted file system."""

    kind: str = ""
    place: str = "/"
    source_folder: str = "/"
    """The folder of the file system that appears at ``place``."""

    @property
    def is_remote(self) -> bool:
        return self.kind in _OF_NETWORKS

    @property
    def is_unshared(self) -> bool:
        """Whether no other host can see it: it is in memory, or is a container's root. A local disk may be exported."""
        # enroot unpacks an image into a folder. On btrfs, a host's own root is such a folder too.
        is_unpacked = self.place == "/" != self.source_folder and self.kind != "btrfs"
        return self.kind in _OF_ONE_HOST or (is_unpacked and not self.is_remote)


def mount_of(path: str | Path) -> Mount:
    """Return the mount on which a path is or would be created."""
    resolved = Path(os.path.realpath(path))  # first, since that may make an automounter act
    return mount_in(os.fsdecode(read_proc("/proc/self/mountinfo")), resolved)


def mount_in(mountinfo: str, path: Path) -> Mount:
    """Return the innermost mount above a resolved path. Of several at one place, the last hides the others."""
    found = Mount()
    for line in mountinfo.splitlines():
        if fields := re.match(r"\S+ \S+ \S+ (\S+) (\S+) .*?- (?:fuse\.)?(\S+)", line):
            place = re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), fields[2])
            if path.is_relative_to(place) and len(place) >= len(found.place):
                found = Mount(fields[3], place, fields[1])
    return found
