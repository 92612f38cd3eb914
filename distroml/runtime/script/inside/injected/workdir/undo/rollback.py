"""Undoes the changes in an undo log, newest first. Every function may be interrupted, and repeated by another process."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from typing import NamedTuple

from ..save_files import SET_ASIDE, names
from ..set_aside import is_within
from . import segments
from .outputs import is_flag, is_half_written
from .segments import SETUP, Change, Segment

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection

_DISPLACED = "displaced"
_LEAVING = (segments.RENAMED, segments.HELD)


class Entry(NamedTuple):
    """A change with its place in the log."""

    segment: Segment
    offset: int
    change: Change

    @property
    def save(self) -> tuple[int, int]:
        """What the changes of one save have in common, on all ranks."""
        return self.segment.generation, self.change.step


def entries_in(root: str, since: tuple[int, int] = (0, 0)) -> list[Entry]:
    """Return the changes from a generation's interval on, newest first."""
    entries = [
        Entry(segment, *found)
        for segment in segments.segments_in(root)
        if (segment.generation, segment.interval) >= since
        for found in segment.changes()
    ]
    return sorted(entries, key=_order, reverse=True)


def undo_interrupted_save(root: str, unfinished: Collection[str], *, has_failed: bool) -> list[str]:
    """Undo the save that a failure has interrupted, before the restarted script can load it. Return a path of it, if any.

    Its whole files are kept until the snapshot is loaded, and its logs stay.

    Args:
        unfinished: the real paths of saves that are known to lack something.
        has_failed: the last start failed before its first step, perhaps on the newest save.
    """
    entries = [entry for entry in entries_in(root) if entry.change.kind != segments.APPENDED]
    writes = (segments.MADE, segments.HELD, segments.COPIED)
    newest = {
        entry.change.path: entry for entry in reversed(entries) if entry.change.kind in writes
    }
    unsealed = {
        segment
        for segment in {entry.segment for entry in entries}
        if segment.interval != SETUP and not segment.is_sealed
    }
    repeated = [
        entry for entry in entries if entry.segment in unsealed and not entry.change.in_background
    ]
    # What the training thread wrote before a snapshot was not interrupted, whatever it looks like.
    broken = {
        entry
        for path, entry in newest.items()
        if entry.change.in_background or not entry.segment.is_sealed
        if is_half_written(path)
    }
    suspects = broken | {entry for entry in repeated if entry.change.path in unfinished}
    saves = [
        entry.save
        for entry in repeated
        if entry in suspects or (has_failed and entry is repeated[0])
    ]
    chosen = broken | {entry for entry in repeated if saves and entry.save >= min(saves)}
    undo(
        sorted(chosen, key=_order, reverse=True),
        lambda path, size: False,
        displaced=os.path.join(root, _DISPLACED),
    )
    return sorted(
        entry.change.path for entry in suspects if not is_half_written(entry.change.path)
    )[:1]


def undo(
    entries: list[Entry],
    may_cut: Callable[[str, int], bool],
    *,
    removed: Collection[str] = (),
    displaced: str = "",
) -> list[str]:
    """Undo changes, and return a warning for each that cannot be undone.

    Args:
        may_cut: returns whether a log may go back to a size.
        removed: files that training had removed. Anything else that a restart's setup has made stays, since it may be a cache.
        displaced: the directory that gets the whole files that are removed or replaced, before a script starts.
    """
    made = {entry.change.path for entry in entries if entry.change.kind == segments.MADE}
    outputs = {path for path in made if _is_new_output(path) and not os.path.isdir(path)}
    outputs |= {change.path for *_, change in entries if change.kind in _LEAVING}
    # The flags in a new directory of outputs are a part of it.
    full = {os.path.dirname(path) for path in outputs} & made
    full |= {path for path in made if (save := names.numbered(path)) and save.path == path}
    warnings = []
    for segment, offset, change in entries:
        path = change.path
        try:
            if change.in_background and not is_half_written(path):
                continue
            if change.kind == segments.MADE:
                is_output = path in outputs or os.path.dirname(path) in full or _is_new_output(path)
                is_needed = segment.interval == SETUP and path not in removed
                if (is_output and not is_needed) or (displaced and is_half_written(path)):
                    _remove(path, displaced)
                elif is_needed:
                    continue  # it may still have to move to the first folder
            elif change.kind == segments.APPENDED:
                _cut(path, change.number, may_cut)
            else:
                _put_back(segment, change, displaced)
            segment.forget(offset)
        except OSError as error:
            warnings.append(f"{path} could not be put back ({error.strerror})")
    return warnings


def discard(root: str, *, keeps_displaced: bool) -> str:
    """Remove a root with all of its segments. Return the directory to which displaced files were moved, if any."""
    place, name = os.path.split(root)
    kept = os.path.join(place, SET_ASIDE, name[len(segments.PREFIX) :], "interrupted")
    top, has_kept = os.path.join(root, _DISPLACED), False
    for parent, _, files in os.walk(top) if keeps_displaced else ():
        for path in (os.path.join(parent, name) for name in files):
            former = path[len(top) :]
            with contextlib.suppress(OSError):
                os.renames(
                    path, kept + (former[len(place) :] if is_within(former, place) else former)
                )
                has_kept = True
    shutil.rmtree(top, ignore_errors=True)
    for segment in segments.segments_in(root):
        segment.discard()
    segments.discard_marks(root)
    return kept if has_kept else ""


def _order(entry: Entry) -> tuple[int, int, int, int]:
    return entry.segment.generation, entry.segment.interval, entry.change.at_ns, entry.offset


def _is_new_output(path: str) -> bool:
    return os.path.lexists(path) and not is_flag(path, os.lstat(path), is_new=True)


def _remove(path: str, displaced: str) -> None:
    if os.path.isdir(path) and not os.path.islink(path):
        with contextlib.suppress(OSError):  # it has files of others
            os.rmdir(path)
    elif os.path.lexists(path):
        _keep(path, displaced)
        os.unlink(path)


def _keep(path: str, displaced: str) -> None:
    if displaced and os.path.lexists(path) and not is_half_written(path):
        with contextlib.suppress(OSError):
            os.makedirs(os.path.dirname(displaced + path), exist_ok=True)
            os.link(path, displaced + path, follow_symlinks=False)


def _cut(path: str, size: int, may_cut: Callable[[str, int], bool]) -> None:
    if os.path.isfile(path) and os.path.getsize(path) > size and may_cut(path, max(0, size)):
        if size < 0:
            os.unlink(path)  # scripts write a header if there is no file yet
        else:
            os.truncate(path, size)


def _put_back(segment: Segment, change: Change, displaced: str) -> None:
    path, old = change.path, os.path.join(segment.path, change.other)
    if change.kind == segments.REMOVED_DIRECTORY:
        os.makedirs(path, exist_ok=True)
        return
    if not os.path.lexists(old):
        return  # the operation has failed, or was not made, or is undone already
    status = os.lstat(old)
    if change.kind != segments.COPIED and status.st_ino != change.number:
        return  # another rank was first, or the working directory was rolled back
    os.makedirs(os.path.dirname(path), exist_ok=True)
    if change.kind == segments.COPIED and stat.S_ISREG(status.st_mode):
        with open(old, "rb") as source, open(path, "wb") as target:
            shutil.copyfileobj(source, target)
        with contextlib.suppress(PermissionError):  # only its owner may
            shutil.copystat(old, path)
    else:
        _keep(path, displaced)
        os.replace(old, path)
