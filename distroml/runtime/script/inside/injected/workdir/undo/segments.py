"""The undo log on disk: one segment for each process and each interval between two snapshots in which it changed files.

A segment is a directory with a list of changes, and with the old versions of files. Those are hard links, so it lies on their file
system, in a directory ``.distroml-undo-RUN``. On a shared file system it therefore outlives its host.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
import time
import zlib
from typing import NamedTuple

from .versions import UNREAD, Stamp, decoded, is_same
from .watches import CLOSED, FOUND

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

PREFIX = ".distroml-undo-"
WRITTEN, CONTINUED, REMOVED, MOVED_HERE, APPENDED, CROWDED = range(6)
"""The kinds of change. A file is ``CONTINUED`` if the write keeps its contents, and ``APPENDED`` to if tallies count that."""
FAILED = "failed"
"""The report that an operation has changed nothing. The others are those of ``watches``."""
SETUP = 0
"""The interval of a restarted script before it has loaded its snapshot."""
TALLIES = "tallies"
SETTLED, TRAINED = "settled", "trained"
"""The node's lists of the generations whose setup is over, and of those that have trained in their setup."""
_CHANGES, _INCOMPLETE, _SEALED, _STATE = "changes", "incomplete", "sealed", "state"
_MAX_ATTEMPTS = 5


class Change(NamedTuple):
    """What a process was about to do to the real path ``path``."""

    at_ns: int
    """The time, which the changes of one operation have in common, and which later reports refer to."""
    kind: int
    path: str
    before: Stamp | None
    held: str
    """The name of the version ``before`` in the segment, or "". For ``CROWDED``, the suffix of the files in ``path``."""
    after: Stamp | None
    """What the operation leaves, if that is known beforehand."""
    step: int
    step_began_ns: int
    in_background: bool
    """Whether another thread made it. That may have begun before the snapshot, and is then not repeated."""
    is_essential: bool
    """Whether the file may be a part without which a save is not whole."""


class Entry(NamedTuple):
    """A change with its place in the log, and with what the process has reported about it since."""

    segment: Segment
    offset: int
    change: Change
    left: tuple[Stamp | None, ...]
    """The versions that the operation is known to have left."""
    found: tuple[tuple[int, Stamp], ...]
    """The versions by other writers that it has met while the file was open, each with the time."""
    closed_ns: int
    """When it ended, or 0 if the process may have died in it."""

    @property
    def order(self) -> tuple[int, int, int, int]:
        return self.segment.generation, self.segment.interval, self.change.at_ns, self.offset

    @property
    def is_setup(self) -> bool:
        return self.segment.interval == SETUP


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
        return self.listed("roots")

    def add_root(self, root: str) -> None:
        if root not in self.roots():
            self.add("roots", [root])

    def first_setup(self) -> tuple[int, int]:
        """Return the generation and interval from which no setup has been followed by a rollback or by training."""
        return max(self.listed(SETTLED), default=0) + 1, SETUP

    def link(self, path: str, target: str) -> None:
        """Make a symbolic link that lasts until ``remove_links``."""
        self.add("links", [path])
        os.makedirs(os.path.dirname(path), exist_ok=True)
        os.symlink(target, path)

    def remove_links(self) -> None:
        for path in filter(os.path.islink, self.listed("links")):
            with contextlib.suppress(OSError):
                os.unlink(path)

    def listed(self, name: str) -> list[Any]:
        """Return the values in one of the node's lists."""
        values = []
        with contextlib.suppress(OSError), open(os.path.join(self.own, name)) as file:
            for text in dict.fromkeys(file):
                with contextlib.suppress(ValueError):  # truncated by a crash
                    values.append(json.loads(text))
        return values

    def add(self, name: str, values: Iterable[object]) -> None:
        os.makedirs(self.own, exist_ok=True)
        append(os.path.join(self.own, name), values)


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

    def add(self, *changes: Change) -> None:
        append(os.path.join(self.path, _CHANGES), changes)

    def report(self, at_ns: int, kind: str, stamp: Stamp | None = None) -> None:
        """Add what has become of the operation that began at ``at_ns``."""
        append(os.path.join(self.path, _CHANGES), [(at_ns, kind, stamp, time.time_ns())])

    def entries(self) -> list[Entry]:
        """Return the changes that have neither failed nor been undone. Those of 0.5.0 prove nothing, and are left out."""
        changes, offset = [], 0
        reports: dict[int, list[tuple[str, Any, int]]] = {}
        with contextlib.suppress(OSError), open(os.path.join(self.path, _CHANGES), "rb") as file:
            for text in file:
                with contextlib.suppress(ValueError, TypeError):  # truncated by a crash
                    fields = json.loads(text)
                    if len(fields) == len(Change._fields):
                        changes.append((offset, Change(*fields)))
                    else:
                        at_ns, kind, stamp, reported_ns = fields
                        reports.setdefault(at_ns, []).append((kind, decoded(stamp), reported_ns))
                offset += len(text)
        return [
            self._entry(offset, change, reports.get(change.at_ns, []))
            for offset, change in changes
            if all(kind != FAILED for kind, *_ in reports.get(change.at_ns, []))
        ]

    def _entry(self, offset: int, change: Change, reports: list[tuple[str, Any, int]]) -> Entry:
        change = change._replace(before=decoded(change.before), after=decoded(change.after))
        if change.after is not None or change.kind == REMOVED:
            return Entry(self, offset, change, (change.after,), (), change.at_ns)
        left = [stamp for kind, stamp, _ in reports if kind != FOUND]
        digested = {stamp[:3] for stamp in left if stamp and stamp.digest != UNREAD}
        left = [
            stamp
            for stamp in left
            if not (stamp and stamp.digest == UNREAD and stamp[:3] in digested)
        ]
        found = tuple((at_ns, stamp) for kind, stamp, at_ns in reports if kind == FOUND)
        met = [change.before, *(stamp for _, stamp in found)]  # opening a file proves nothing
        left = [stamp for stamp in left if not any(is_same(stamp, other) for other in met)]
        closed_ns = max((at_ns for kind, _, at_ns in reports if kind == CLOSED), default=0)
        return Entry(self, offset, change, tuple(left), found, closed_ns)

    def forget(self, offsets: Iterable[int]) -> None:
        """Mark changes as undone, by making their lines invalid."""
        with open(os.path.join(self.path, _CHANGES), "r+b", 0) as file:
            for offset in offsets:
                os.pwrite(file.fileno(), b"#", offset)

    def old_versions(self) -> list[str]:
        with contextlib.suppress(OSError):
            return [
                os.path.join(self.path, name) for name in os.listdir(self.path) if name.isdecimal()
            ]
        return []

    def mark_incomplete(self) -> None:
        """Note that a change is missing. If the disk has no room even for that, all changes are dropped."""
        changes, mark = (os.path.join(self.path, name) for name in (_CHANGES, _INCOMPLETE))
        try:
            os.makedirs(mark, exist_ok=True)
        except OSError:
            with contextlib.suppress(OSError):
                os.rename(changes, mark)

    @property
    def is_incomplete(self) -> bool:
        return os.path.exists(os.path.join(self.path, _INCOMPLETE))

    def note_state(self, place: str) -> None:
        """Note the state directory that a setup is for. If the host dies, the next run that uses it undoes the setup."""
        os.makedirs(self.path, exist_ok=True)
        append(os.path.join(self.path, _STATE), [place])

    def is_for_state(self, place: str) -> bool:
        with contextlib.suppress(OSError, ValueError), open(
            os.path.join(self.path, _STATE)
        ) as file:
            return bool(json.load(file) == place)
        return False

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


def append(path: str, values: Iterable[object]) -> None:
    """Add lines of JSON to a file with one write. Each begins anew, since a full disk may have cut the last one short."""
    data = "".join(f"\n{json.dumps(value)}" for value in values).encode() + b"\n"
    with open(path, "ab", 0) as file:  # other hosts see a write once the file is closed
        if file.write(data) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
