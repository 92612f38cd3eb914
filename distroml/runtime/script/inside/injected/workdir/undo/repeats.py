"""Lets a script repeat the steps of a save that a recovery has left as it was.

The script's variables are those of the snapshot. So it removes a checkpoint that it has already removed, and makes a folder that it
has already made. Each such call succeeds once, for exactly that path.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os

from .. import events, save_files
from ..set_aside import is_within
from . import outputs, versions
from .segments import MOVED_HERE, REMOVED, WRITTEN, append
from .versions import DIRECTORY, is_same, stamp_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable
    from typing import Any

    from ..events import Event
    from .aside import Aside
    from .segments import Change, Entry, Run
    from .versions import Stamp

    Done = tuple[str, int, Stamp | None]
    """A path, the step that has changed it, and what that has left there."""

MAX_JOURNAL_ROWS = 5000
"""The rows after which a journal begins a second file. The one before that is dropped."""
MAX_CHECKED = 256
"""The most removed paths that a rank looks for. With more, as when each of many ranks removes some, all count as still gone."""
_LIST, _SUFFIX = "done", ".done"
_REMOVING = (events.REMOVE, events.RMDIR, events.REMOVE_TREE)


def note(run: Run, entries: Iterable[Entry], flags: Collection[str]) -> None:
    """List what these changes of training have removed or made, where that is still so.

    Flags are left out, since a script may rely on failing to make one again.
    """
    rows, directories = [], set()
    for entry in entries:
        change, path = entry.change, entry.change.path
        is_made = change.kind in (WRITTEN, MOVED_HERE) and change.before is None
        if entry.is_setup or not (is_made or change.kind == REMOVED):
            continue
        now, is_inner = stamp_of(path), os.path.dirname(path) in directories
        is_mark = path in flags and not is_inner
        if not is_mark and any(is_same(now, left) for left in entry.left):
            rows.append((path, change.step, now))
            directories.add(path)
    if rows:
        run.add(_LIST, rows)


def listed(run: Run) -> set[Done]:
    return {(path, step, versions.decoded(stamp)) for path, step, stamp in run.listed(_LIST)}


class Journal:
    """Lists beside the kept states what one process's training removes and makes, since a later run has no undo log of that."""

    def __init__(self) -> None:
        self._file, self._rows, self._directory = "", 0, ""

    def begin(self, directory: str, name: str) -> None:
        self._file = os.path.join(directory, name + _SUFFIX)

    def add(self, change: Change, left: Stamp | None) -> None:
        """Note what a change has left. Flags are left out, as in ``note``."""
        path = change.path
        if not self._file or not (change.before is None or change.kind == REMOVED):
            return
        with contextlib.suppress(OSError):
            if left and not is_within(path, self._directory):
                self._directory = path if left.kind == DIRECTORY else self._directory
                if outputs.is_flag(path, os.lstat(path), is_new=True):
                    return
            os.makedirs(os.path.dirname(self._file), exist_ok=True)
            append(self._file, [(change.at_ns, path, change.step, left)])
            self._rows += 1
            if not self._rows % MAX_JOURNAL_ROWS:
                os.replace(self._file, f"{self._file}.old{_SUFFIX}")


def journaled(directory: str, since_ns: int) -> list[tuple[int, str, int, Any]]:
    """Return the time and the fields of ``Done`` for all that the journals in a directory have from a time on."""
    rows = []
    for name in os.listdir(directory):
        if name.endswith(_SUFFIX):
            with open(os.path.join(directory, name)) as file:
                for text in file:
                    with contextlib.suppress(ValueError, TypeError):  # truncated by a crash
                        at_ns, path, step, left = json.loads(text)
                        rows += [(at_ns, path, step, left)] * (at_ns >= since_ns)
    return rows


class Repeats:
    """What the lost steps from ``step`` on have done to files, and what is still so."""

    def __init__(self, done: Iterable[Done] = (), step: int = 0) -> None:
        rows = list(done)
        self._gone = {path for path, _, left in rows if left is None}
        if len(self._gone) <= MAX_CHECKED:
            self._gone = {path for path in self._gone if not os.path.lexists(path)}
        self._made = {path: left for path, at, left in rows if left is not None and at >= step}
        self._steps = {path: at for path, at, left in rows if left is not None and at >= step}

    def __bool__(self) -> bool:
        return bool(self._gone or self._made)

    def is_done(self, kind: str, path: str, source: str, error: OSError) -> bool:
        """Return whether a call has failed only because the lost steps have made it already."""
        if error.errno == errno.ENOENT:
            is_moved = kind == events.RENAME and os.path.lexists(path)
            gone = source if is_moved else path * (kind in _REMOVING)
            is_repeated = gone in self._gone or (kind != events.REMOVE and self._was_in(gone))
            self._gone.discard(gone)
            return is_repeated
        if error.errno == errno.EEXIST and kind == events.MKDIR:
            return self._made.pop(path, None) == versions.A_DIRECTORY and os.path.isdir(path)
        return False

    def _was_in(self, folder: str) -> bool:
        """Return whether something that is gone was in a folder, and forget all such paths."""
        inner = {path for path in self._gone if is_within(path, folder)}
        self._gone -= inner
        return bool(inner)

    def prepare_command(self, command: Event) -> None:
        """Put an empty file where ``rm`` is about to remove what is gone already, since its failure cannot be mended."""
        for path in map(save_files.unfollowed, save_files.operands_of(command, ("rm",))):
            if path in self._gone:
                self._gone.discard(path)
                with contextlib.suppress(OSError), open(path, "xb"):
                    pass

    def clear_way(self, kind: str, path: str, error: OSError, aside: Aside) -> bool:
        """Set aside what the lost steps have made at ``path``, if it is why a call has failed. Return whether it was."""
        is_in_the_way = error.errno in (errno.EEXIST, errno.ENOTEMPTY) and path in self._made
        if not is_in_the_way or kind not in (events.WRITE, events.LINK, events.RENAME):
            return False
        if not (paths := self._whole(path)):
            return False
        self._set_aside(paths, aside)
        return True

    def make_room(self, path: str, step: int, aside: Aside) -> bool:
        """Set aside the saves of lost steps from ``step`` on that fill the disk of ``path``. Return whether there were any.

        The undisturbed run had none of them yet. They go to the working directory, if that is another disk with room.
        """
        device = os.stat(os.path.dirname(path)).st_dev
        paths = [
            part
            for top in self._made
            if self._steps[top] >= step and os.path.dirname(top) not in self._made
            if not is_within(path, top)
            for part in self._whole(top)
            if os.lstat(part).st_dev == device
        ]
        size_bytes = sum(self._made[part].size for part in paths)
        if size_bytes < save_files.LARGE_BYTES or not aside.has_room_apart(device, size_bytes):
            return False
        self._set_aside(paths, aside, aside.folder)
        return True

    def _whole(self, top: str) -> list[str]:
        """Return the paths at and below ``top``, if all are as the lost steps have made them."""
        below = (
            os.path.join(parent, name)
            for parent, *names in (os.walk(top) if self._made[top].kind == DIRECTORY else ())
            for part in names
            for name in part
        )
        paths = [top, *below]
        is_whole = all(
            part in self._made and is_same(stamp_of(part), self._made[part]) for part in paths
        )
        return paths if is_whole else []

    def _set_aside(self, paths: list[str], aside: Aside, place: str = "") -> None:
        for part in paths:
            if self._made[part].kind != DIRECTORY:
                aside.keep(part, part, place)
        for part in sorted(paths, reverse=True):
            # Another rank may have written it again, or taken it, during a long copy.
            if is_same(stamp_of(part), left := self._made.pop(part)):
                (os.rmdir if left.kind == DIRECTORY else os.unlink)(part)
