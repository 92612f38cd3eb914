"""The files that a process is writing.

The hooks in a script's process load this file by path, so it must run on Python 3.8 and import nothing from DistroML.
"""

from __future__ import annotations

import contextlib
import os
import stat


def open_for_writing(pid: int | str) -> list[str]:
    """Return the real paths of the files that a process has open for writing."""
    paths = []
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:
        for link in descriptors:
            with contextlib.suppress(OSError):
                if link.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                    paths.append(os.readlink(link.path))
    return paths
