"""The undo log on disk: one segment for each process and each interval between two snapshots in which it changed files.

A segment is a directory with a list of changes, and with the old versions of files. Those are hard links, so it lies on their file
system, in a directory ``.distroml-undo-RUN``. On a shared file system it therefore outlives its host.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import zlib
from typing import NamedTuple

PREFIX = ".distroml-undo-"
MADE, APPENDED, HELD, COPIED, RENAMED, REMOVED_DIRECTORY = range(6)
"""The kinds of change. A file that is removed or overwritten is held under another name, or else copied."""
SETUP = 0
"""The interval of a restarted script before it has loaded its snapshot."""
_CHANGES, _SEALED = "changes", "sealed"
_MAX_ATTEMPTS = 5


class Change(NamedTuple):
    """An operation that a process was about to make on the real path ``path``."""

    at_ns: int
    kind: int
    path: str
    other: str
    """The name of the old version in the segment, or the target of a rename."""
    number: int
    """The size before an append (-1 for a new file), or the inode of what is held or renamed."""
    step: int
    in_background: bool
    """Whether another thread made it. That may have begun before the snapshot, and is then not repeated."""


class Run:
    """A run's undo log, as one node knows it. ``directory`` is the run's directory on that node."""

    def __init__(self, directory: str) -> None:
        self.directory = os.path.realpath(directory)
        self.name = PREFIX + os.path.basename(self.directory)
        self.own = os.path.join(self.directory, "keeping", "undo")
        """The node's directory for lists and tallies."""
        self.own_root = os.path.join(self.own, self.name)
        """The root for a working directory that DistroML manages, which would be replicated with a root in it."""
        self.node = f"{zlib.crc32(os.fsencode(os.uname().nodename + self.directory)):08x}"

    def roots(self) -> list[str]:
        """Return the directories in which this node's processes have made segments."""
        return self._listed("roots")

    def add_root(self, root: str) -> None:
        self._list("roots", root)

    def link(self, path: str, target: str) -> None:
        """Make a symbolic link that lasts until ``remove_links``."""
        self._list("links", path)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        os.symlink(target, path)

    def remove_links(self) -> None:
        for path in filter(os.path.islink, self._listed("links")):
            with contextlib.suppress(OSError):
                os.unlink(path)

    def discard(self, rank: int | None = None) -> None:
        """Remove the segments of this node's processes, or only those of one rank."""
        for root in self.roots():
            for segment in segments_in(root):
                if segment.node == self.node and rank in (None, segment.rank):
                    segment.discard()
            if not segments_in(root):
                discard_marks(root)
        if rank is None:
            self.remove_links()

    def _listed(self, name: str) -> list[str]:
        paths = []
        with contextlib.suppress(OSError), open(os.path.join(self.own, name)) as file:
            for text in file:
                with contextlib.suppress(ValueError):  # truncated by a crash
                    paths.append(json.loads(text))
        return list(dict.fromkeys(paths))

    def _list(self, name: str, path: str) -> None:
        if path not in self._listed(name):
            os.makedirs(self.own, exist_ok=True)
            _append(os.path.join(self.own, name), path)


class Segment(NamedTuple):
    """The changes of one process after its snapshot number ``interval``."""

    root: str
    generation: int
    interval: int
    node: str
    rank: int
    pid: int

    @property
    def path(self) -> str:
        return os.path.join(self.root, "-".join(map(str, self[1:])))

    def create(self) -> None:
        for _ in range(_MAX_ATTEMPTS):
            with contextlib.suppress(FileNotFoundError):  # another rank has removed the empty root
                os.makedirs(self.path, exist_ok=True)
                return

    def add(self, change: Change) -> None:
        _append(os.path.join(self.path, _CHANGES), change)

    def changes(self) -> list[tuple[int, Change]]:
        """Return the changes that have not been undone, each with its offset for ``forget``."""
        changes, offset = [], 0
        with contextlib.suppress(OSError), open(os.path.join(self.path, _CHANGES), "rb") as file:
            for text in file:
                with contextlib.suppress(ValueError, TypeError):  # truncated by a crash
                    changes.append((offset, Change(*json.loads(text))))
                offset += len(text)
        return changes

    def forget(self, offset: int) -> None:
        """Mark a change as undone, by making its line invalid."""
        with open(os.path.join(self.path, _CHANGES), "r+b", 0) as file:
            os.pwrite(file.fileno(), b"#", offset)

    def seal(self) -> None:
        """Note that a snapshot has followed, so that a resume may not repeat these changes."""
        with contextlib.suppress(OSError):
            os.mkdir(os.path.join(self.path, _SEALED))

    @property
    def is_sealed(self) -> bool:
        return os.path.exists(os.path.join(self.path, _SEALED))

    def discard(self) -> None:
        with contextlib.suppress(OSError):  # first, so that no change outlasts its old version
            os.unlink(os.path.join(self.path, _CHANGES))
        shutil.rmtree(self.path, ignore_errors=True)
        with contextlib.suppress(OSError):
            os.rmdir(self.root)


def segments_in(root: str) -> list[Segment]:
    segments = []
    with contextlib.suppress(OSError):
        for name in os.listdir(root):
            with contextlib.suppress(ValueError):
                generation, interval, node, rank, pid = name.split("-")
                segments.append(
                    Segment(root, int(generation), int(interval), node, int(rank), int(pid))
                )
    return segments


def is_chosen(root: str, task: str) -> bool:
    """Return True to one of all processes that see ``root``. Some shared file systems have no locks."""
    try:
        os.mkdir(os.path.join(root, f"{task}.chosen"))
    except OSError:
        return False
    return True


def discard_marks(root: str) -> None:
    """Remove what ``is_chosen`` has left, and the root if it is then empty."""
    with contextlib.suppress(OSError):
        for name in os.listdir(root):
            if name.endswith(".chosen"):
                os.rmdir(os.path.join(root, name))
        os.rmdir(root)


def _append(path: str, value: object) -> None:
    with open(path, "ab", 0) as file:  # other hosts see a write once the file is closed
        file.write(json.dumps(value).encode() + b"\n")
