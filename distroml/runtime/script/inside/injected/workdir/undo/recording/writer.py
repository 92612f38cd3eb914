"""Writes one process's changes into its segments of the undo log, and holds the old versions there."""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
import time
from typing import NamedTuple

from .... import callers, line
from ....hooks.features import say
from ...save_files import SET_ASIDE
from ...set_aside import is_within
from .. import versions
from ..segments import CONTINUED, MOVED_HERE, REMOVED, SETUP, WRITTEN, Change, Segment
from ..versions import DIRECTORY
from .holding import Held, Holding

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..aside import Aside
    from ..segments import Run
    from ..versions import Stamp

MAX_REMEMBERED, MAX_CHANGED = 256, 1024
MAX_COPIES = 8
"""How often a file that is no save is copied in one interval."""
BEFORE_THE_SNAPSHOT = -2
"""The step of a version that the process has not written in the present interval."""


class Written(NamedTuple):
    """What a process knows of a file that it has written in the present interval."""

    step: int
    writes: int
    segment: Segment
    at_ns: int


class Operation:
    """The recorded changes of one call."""

    def __init__(self, at_ns: int, segment: Segment) -> None:
        self.at_ns, self.segment = at_ns, segment
        self.changes: list[Change] = []
        self.swapped = ""
        """The name in the segment to which the file has moved, with an empty one in its place."""

    def report(self, kind: str, stamp: Stamp | None = None) -> None:
        self.segment.report(self.at_ns, kind, stamp)


class Writer:
    """One process's segments, and what it remembers of its changes."""

    def __init__(self, run: Run, aside: Aside, is_main_thread: Callable[[], bool]) -> None:
        self.run, self.aside, self.generation = run, aside, aside.generation
        self._is_main_thread = is_main_thread
        self.pid, self._rank = os.getpid(), int(os.environ.get("RANK", "0"))
        self.lock, self.holding = threading.RLock(), Holding()
        self.interval: int | None = None
        """The number of this process's last snapshot, or ``SETUP``, or None while nothing is recorded."""
        self.step, self.count = -1, 0
        self.roots: list[str] = []
        self.written: dict[str, Written] = {}
        self.made: dict[str, None] = {}
        """The paths that the setup of a restart has made."""
        self.removed: dict[str, None] = {}
        """The first files that training has removed. A restart's setup may make them again."""
        self.saves: dict[str, None] = {}
        """The newest saves that the script has made and not removed. A variable may name them for a later removal."""
        self.changed: dict[str, None] = {}
        """The first files that training has changed and that were there before, so that a setup may have made them."""
        self.tree = ""
        """The directory that the script last began to remove or rename. No root may lie in it."""
        self._segments: set[Segment] = set()
        self._places: dict[tuple[str, str], str] = {}
        self._last_ns = self._interval_began_ns = self._step_began_ns = 0
        self._last: tuple[int | None, int, dict[str, Written], int] = None, 0, {}, 0
        """The number, the count, the files and the beginning of the interval before the present one."""

    def begin_interval(self, interval: int | None) -> None:
        with self.lock:
            self._last = self.interval, self.count, self.written, self._interval_began_ns
            self.interval, self.count, self.written, self._places = interval, 0, {}, {}
            self._interval_began_ns = time.time_ns()
            self._step_began_ns = time.clock_gettime_ns(line.FILE_CLOCK)

    def prolong_last_interval(self) -> bool:
        """Return to the interval of the snapshot before, if there was one, and return whether there was.

        The limits of one interval then bound what is recorded and held, however many snapshots fail.
        """
        with self.lock:
            interval, count, written, began_ns = self._last
            if interval:
                written.update(self.written)
                self.interval, self.written, self._interval_began_ns = interval, written, began_ns
                self.count += count
            return bool(interval)

    def stepped(self, step: int) -> None:
        if step != self.step:
            self.step, self._step_began_ns = step, time.clock_gettime_ns(line.FILE_CLOCK)
        if self.holding.is_due():
            with self.lock, callers.Unseen():
                self.holding.tend(step)

    def discard_before(self, interval: int) -> None:
        """Free this process's segments that no snapshot needs any more."""
        with self.lock, callers.Unseen():
            for segment in [old for old in self._segments if old.interval < interval]:
                self._segments.remove(segment)
                segment.discard()
            self.holding.forget(lambda held: held.interval < interval)

    def seal(self) -> None:
        """Note that the snapshot which began the present interval has been taken."""
        with self.lock, callers.Unseen():
            for segment in self._segments:
                if segment.interval != self.interval:
                    segment.seal()

    def mark_incomplete(self) -> None:
        for segment in self._segments:
            if segment.interval == self.interval:
                segment.mark_incomplete()

    def outlive(self, generation: int) -> None:
        """Go on in a later generation. The old segments stay for its rollback."""
        with self.lock:
            self.generation = self.aside.generation = generation
            self._segments, self.holding = set(), Holding()

    def give_up_roots_in(self, top: str) -> None:
        self._places.clear()
        for root in self.run.roots():
            if is_within(root, top):
                shutil.rmtree(root, ignore_errors=True)

    def make_room(self, path: str) -> bool:
        """Free what is held, or else the earlier copy of the very file that has no room. Return whether there was any."""
        if self.holding.make_room(self.run.roots()):
            return True
        if has_given_way := self.aside.give_way_to(path):
            say(
                f"the copy of {path} in {SET_ASIDE} is dropped, since the disk has no room to write that file again"
            )
        return has_given_way

    def begin(self, path: str) -> Operation:
        return Operation(self._now_ns(), self.segment(path))

    def add(
        self,
        operation: Operation,
        kind: int,
        path: str,
        before: Stamp | None,
        *,
        held: str = "",
        after: Stamp | None = None,
        is_essential: bool = False,
    ) -> None:
        in_background = self.interval != SETUP and not self._is_main_thread()
        when = self.step, self._step_began_ns, in_background
        change = Change(
            operation.at_ns, kind, path, before, os.path.basename(held), after, *when, is_essential
        )
        operation.changes.append(change)

    def write(self, operation: Operation) -> Operation:
        """Add the changes of an operation to the log, all at once."""
        self.count += len(operation.changes)
        operation.segment.add(*operation.changes)
        for change in operation.changes:
            path, own = change.path, self.written.get(change.path)
            is_changed = change.before is not None and self.interval != SETUP
            if is_changed and len(self.changed) < MAX_CHANGED:
                self.changed[path] = None
            if change.kind == REMOVED:
                self.written.pop(path, None)
            elif change.kind in (WRITTEN, MOVED_HERE):
                count = own.writes + 1 if own else 1
                self.written[path] = Written(self.step, count, operation.segment, operation.at_ns)
                if self.interval == SETUP and change.before is None and change.kind == WRITTEN:
                    self.made[path] = None
                if change.is_essential and self.interval != SETUP:
                    self._remember_save(path)
            elif change.kind == CONTINUED and own is None:
                self.written[path] = Written(
                    BEFORE_THE_SNAPSHOT, 0, operation.segment, operation.at_ns
                )
        return operation

    def hold(
        self, operation: Operation, path: str, before: Stamp | None, *, is_essential: bool
    ) -> str:
        """Keep a file that is about to lose its name, and return where, or ""."""
        if target := self.target(operation, path, before, is_essential=is_essential):
            with contextlib.suppress(OSError):
                versions.keep(path, target)
        return target

    def target(
        self, operation: Operation, path: str, before: Stamp | None, *, is_essential: bool
    ) -> str:
        """Return a name in the segment for the old version of a file, or "" if that is not needed or has no room."""
        own = self.written.get(path)
        if before is None or before.kind in (DIRECTORY, versions.SPECIAL) or path in self.made:
            return ""
        is_own = own is not None and own.step != BEFORE_THE_SNAPSHOT
        if (
            own
            and is_own
            and (own.step == self.step or (own.writes > MAX_COPIES and not is_essential))
        ):
            return ""
        is_newer = is_essential and own is None and before.modified_ns > self._interval_began_ns
        is_intermediate = self.interval != SETUP and (is_own or is_newer)
        file = os.path.join(operation.segment.path, str(self._now_ns()))
        held = Held(file, before.size, operation.segment.interval, self.step, is_intermediate)
        return file if self.holding.add(held, is_essential=is_essential) else ""

    def segment(self, path: str) -> Segment:
        """Return the present segment on the file system of ``path``, and create it if it is new."""
        assert self.interval is not None
        key = os.path.dirname(path), self.tree * is_within(path, self.tree)
        if key not in self._places:
            self._places[key] = self.aside.place_for(path, self.tree)
        root = os.path.join(self._places[key], self.run.name)
        segment = Segment(root, self.generation, self.interval, self.run.node, self._rank, self.pid)
        if root not in self.roots:
            self.run.add_root(root)
            self.roots.append(root)
        if segment not in self._segments or not os.path.isdir(segment.path):
            segment.create()
            self._segments.add(segment)
            if self.interval == SETUP and line.STATE_DIR in os.environ:
                segment.note_state(os.environ[line.STATE_DIR])
        return segment

    def _remember_save(self, path: str) -> None:
        """Remember a file, or the directory that it is a part of."""
        if os.path.dirname(path) not in self.saves:
            self.saves.pop(path, None)
            self.saves[path] = None
            if len(self.saves) > MAX_REMEMBERED:
                del self.saves[next(iter(self.saves))]

    def _now_ns(self) -> int:
        self._last_ns = max(self._last_ns + 1, time.time_ns())
        return self._last_ns
