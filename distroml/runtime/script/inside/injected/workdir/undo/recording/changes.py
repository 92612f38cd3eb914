"""Turns a file event into the changes that the undo log records, before the script makes them."""

from __future__ import annotations

import contextlib
import itertools
import os
import stat

from .... import callers
from ... import events, save_files
from ...save_files import MAX_CHECKPOINT_FILES, SET_ASIDE, names, removed_by, unfollowed
from ...set_aside import is_within
from .. import versions
from ..outputs import Crowds, is_flag, is_named_like_a_log, may_hold_state, name_of
from ..segments import APPENDED, CONTINUED, CROWDED, MOVED_HERE, REMOVED, SETUP, WRITTEN
from ..versions import A_DIRECTORY, DIRECTORY, FILE, stamp_of
from .writer import BEFORE_THE_SNAPSHOT, MAX_REMEMBERED

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ...events import Event
    from ...open_files import OpenFiles
    from ..outputs import Outputs
    from ..versions import Stamp
    from .hiding import Hiding
    from .writer import Operation, Writer, Written

MAX_CHANGES = 10_000
"""The changes per process and interval, beyond which only those of saves are recorded, and as many again of these."""
MAKING = os.O_TRUNC | os.O_EXCL
"""The flags of an ``open`` after which the file is empty."""


class Changes:
    """The rules for what one process records of each kind of event."""

    def __init__(self, log: Writer, outputs: Outputs, opened: OpenFiles, hiding: Hiding) -> None:
        self._log, self._outputs, self._opened, self._hiding = log, outputs, opened, hiding
        self.crowds = Crowds()
        self.appended: set[str] = set()
        self._times_ns: dict[str, int] = {}
        """The times that the directories of the tree had before the script began to empty them."""
        self.before_taking: Callable[[str], object] = lambda path: None
        """A callback for a save that is about to move into a segment."""

    def record(self, event: Event) -> Operation | None:
        """Write down what a call is about to change, and return that, if anything."""
        kind = event.kind
        if kind in (events.WRITE, events.SAVE):
            return self._opens(event)
        if kind == events.TRUNCATE:
            return (
                self._writes(event.real, may_swap=not event.length)
                if os.path.lexists(event.real)
                else None
            )
        if kind == events.TOUCH:
            return self._continues(event.real) if event.real in self._log.written else None
        if kind == events.COMMAND:
            for top in removed_by(event):
                self._removes_tree(unfollowed(top))
            return None
        path = unfollowed(event.path)
        if kind == events.RENAME:
            return self._renames(unfollowed(event.source), path)
        if kind in (events.LINK, events.MKDIR):
            return None if os.path.lexists(path) else self._makes(event, path)
        if kind == events.REMOVE_TREE or (
            kind == events.RMDIR and not is_within(path, self._log.tree)
        ):
            self._log.tree, self._times_ns = path, {}
        if kind != events.REMOVE:
            self._make_way(path)
        return None if kind == events.REMOVE_TREE else self._removes(path)

    def _opens(self, event: Event) -> Operation | None:
        path, flags = event.real, event.flags
        is_plain = flags & MAKING and not event.is_save and self._log.interval != SETUP
        if (is_plain and self._joins_a_crowd(event.path, path)) or not self._is_followed(path):
            return None
        is_new = not os.path.lexists(path)
        if flags & os.O_APPEND and not flags & os.O_TRUNC:
            self._outputs.note_link(event.path, path)
            return (
                self._appends(path, is_new=is_new)
                if event.mode or path in self._opened.appended
                else None
            )
        if not flags & os.O_CREAT if is_new else flags & os.O_EXCL:
            return None  # the call is about to fail
        if not (is_new or flags & os.O_TRUNC):
            return self._continues(path) if path in self._log.written else None
        if self._log.interval != SETUP and (event.is_save or self._is_essential(path, 0)):
            self._log.holding.leave_room()
        # The script may map what it opens for reading too, so that must keep its inode.
        may_be_mapped = self._log.interval == SETUP and flags & os.O_RDWR
        return self._writes(path, may_swap=not may_be_mapped, is_save=event.is_save)

    def _joins_a_crowd(self, given: str, path: str) -> bool:
        """Count a file, and return whether there are now too many of its kind to follow them."""
        name, (folder, last) = name_of(path, self._log.aside.folder), os.path.split(path)
        if names.suggests_state(last) or names.checkpoint_of(name):
            return False
        # In a folder that is named like saves, each step may write one of those.
        if not self.crowds.add(given, self._log.step if names.suggests_state(name) else None):
            return False
        if self._is_followed(path):
            operation = self._log.begin(path)
            self._log.add(operation, CROWDED, folder, None, held=last.rpartition(".")[2])
            self._log.write(operation)
        return True

    def _appends(self, path: str, *, is_new: bool) -> Operation | None:
        """Record where a log ends before this process first appends to it. Later snapshots record that themselves."""
        is_first = is_new or path not in self.appended
        if len(self.appended) < MAX_CHANGES:
            self.appended.add(path)
        if is_new and self._log.interval == SETUP:
            return self._writes(path, may_swap=False)
        is_log = is_named_like_a_log(path) or self._log.interval == SETUP
        if is_first and is_log and path not in self._log.written:
            operation = self._log.begin(path)
            self._log.add(
                operation, APPENDED, path, None if is_new else versions.stamp_from(os.stat(path))
            )
            self._log.write(operation)
        # In a setup, another rank may have emptied the log.
        return (
            self._continues(path)
            if self._log.interval == SETUP or path in self._log.written
            else None
        )

    def _continues(self, path: str) -> Operation | None:
        if not self._is_followed(path):
            return None
        operation = self._log.begin(path)
        with contextlib.suppress(FileNotFoundError):
            self._log.add(operation, CONTINUED, path, versions.stamp_from(os.lstat(path)))
            return self._log.write(operation)
        return None

    def _writes(self, path: str, *, may_swap: bool, is_save: bool = False) -> Operation | None:
        """Record a write that makes a file, or destroys its contents."""
        if not self._is_followed(path) or not os.path.isdir(os.path.dirname(path)):
            return None
        before, status = stamp_of(path), None
        if before is not None:
            status = os.lstat(path)
            if (
                before.kind != FILE
                or not os.access(path, os.W_OK)
                or is_flag(path, status, is_new=False)
            ):
                return None
        operation = self._log.begin(path)
        is_essential = is_save or self._is_essential(path, before.size if before else 0)
        target = self._log.target(operation, path, before, is_essential=is_essential)
        # A log keeps its inode, which others may have open. So does a file with several names.
        is_swapped = bool(target and may_swap and status and status.st_nlink == 1) and (
            os.path.getsize(path) > versions.MAX_COPIED_BYTES or save_files.is_binary_state(path)
        )
        if target and not is_swapped:
            with contextlib.suppress(OSError):
                versions.keep(path, target, is_rewritten=True)
        self._log.add(operation, WRITTEN, path, before, held=target, is_essential=is_essential)
        self._log.write(operation)
        if is_swapped and status:
            self.before_taking(path)
            with contextlib.suppress(OSError):
                versions.swap_for_empty(path, target, status)
                operation.swapped = target
        return operation

    def _makes(self, event: Event, path: str) -> Operation | None:
        if not self._is_followed(path) or not os.path.isdir(os.path.dirname(path)):
            return None
        after = A_DIRECTORY if event.kind == events.MKDIR else stamp_of(event.source)
        operation = self._log.begin(path)
        is_essential = event.kind == events.LINK or self._is_essential(
            os.path.join(path, "part"), 0
        )
        self._log.add(operation, WRITTEN, path, None, after=after, is_essential=is_essential)
        return self._log.write(operation)

    def _removes(self, path: str) -> Operation | None:
        if not self._is_followed(path) or (before := stamp_of(path)) is None:
            return None
        self._log.saves.pop(path, None)
        before = self._dated(path, before)
        if is_flag(path, os.lstat(path), is_new=False) and not is_within(path, self._log.tree):
            return None
        if (
            self._log.interval != SETUP
            and before.kind != DIRECTORY
            and len(self._log.removed) < MAX_REMEMBERED
        ):
            self._log.removed[path] = None
        operation = self._log.begin(path)
        is_essential = before.kind == versions.LINK or self._is_essential(path, before.size)
        held = self._log.hold(operation, path, before, is_essential=is_essential)
        self._log.add(operation, REMOVED, path, before, held=held, is_essential=is_essential)
        return self._log.write(operation)

    def _dated(self, path: str, stamp: Stamp) -> Stamp:
        """Return the stamp of what is about to be removed, for a directory with its time from before it was emptied."""
        if is_within(parent := os.path.dirname(path), self._log.tree):
            self._times_ns.setdefault(parent, os.stat(parent).st_mtime_ns)
        if stamp.kind != DIRECTORY:
            return stamp
        return stamp._replace(
            time_to_restore_ns=self._times_ns.pop(path, os.stat(path).st_mtime_ns)
        )

    def _removes_tree(self, top: str) -> None:
        self._log.tree = top
        self._make_way(top)
        for inner in tree_of(top) if self._is_followed(top) else ():
            self._removes(top + inner)

    def _renames(self, source: str, target: str) -> Operation | None:
        if source == target or (moved := stamp_of(source)) is None:
            return None
        if not self._is_followed(target):
            self._removes_tree(source)
            return None
        if moved.kind == DIRECTORY:
            self._log.tree = source
            self._make_way(source)
        status, is_new = os.lstat(source), not os.path.lexists(target)
        if is_flag(target, status, is_new=is_new) and is_flag(source, status, is_new=False):
            return None
        operation, is_output = self._log.begin(target), self._outputs.includes(source)
        sources: dict[str, Written | None] = {}
        for inner in tree_of(source):
            old, new = source + inner, target + inner
            before, after, own = stamp_of(new), stamp_of(old), self._log.written.get(old)
            size = after.size if after else 0
            # A file that the script has not written itself may only go back to where it was.
            is_essential = (is_output and own is None) or may_hold_state(
                old, name_of(new, self._log.aside.folder), size
            )
            held = self._log.hold(operation, new, before, is_essential=is_essential)
            kind = MOVED_HERE if is_output and old not in self._log.made else WRITTEN
            self._log.add(
                operation, kind, new, before, held=held, after=after, is_essential=is_essential
            )
            if is_output:
                sources[new] = own
                self._log.add(
                    operation,
                    REMOVED,
                    old,
                    after and self._dated(old, after),
                    is_essential=is_essential and own is None,
                )
            self._log.saves.pop(old, None)
        self._log.write(operation)
        for path, own in sources.items():  # the version is as old as it was under its former name
            self._log.written[path] = self._log.written[path]._replace(
                step=own.step if own else BEFORE_THE_SNAPSHOT
            )
        return operation

    def _make_way(self, top: str) -> None:
        """Give up the roots in a directory that the script removes or renames."""
        if os.path.lexists(os.path.join(top, SET_ASIDE)):
            self._hiding.show(SET_ASIDE)  # or the directory would seem empty, and not be
        if top == self._log.tree or os.path.lexists(os.path.join(top, self._log.run.name)):
            self._log.give_up_roots_in(top)

    def _is_followed(self, path: str) -> bool:
        if not (path and self._outputs.includes(path)):
            return False
        if self._log.count >= MAX_CHANGES and not self._is_essential(path, 0):
            return False
        if self._log.count >= 2 * MAX_CHANGES:
            self._log.segment(path).mark_incomplete()
            return False
        return not callers.is_importing()

    def _is_essential(self, path: str, size: int) -> bool:
        return may_hold_state(path, name_of(path, self._log.aside.folder), size)


def tree_of(top: str) -> list[str]:
    """Return the ends of the paths at and below ``top``, beginning with "" for itself."""
    is_directory = stat.S_ISDIR(os.lstat(top).st_mode) if os.path.lexists(top) else False
    walk = os.walk(top) if is_directory else ()
    inner = (
        os.path.join(parent, name)[len(top) :]
        for parent, *parts in walk
        for part in parts
        for name in part
    )
    return ["", *itertools.islice(inner, 2 * MAX_CHECKPOINT_FILES)]
