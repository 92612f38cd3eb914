"""Finds how a working directory differs from its newest snapshot, and which files are being written."""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Collection
from dataclasses import dataclass, field

from distroml.model import trees
from distroml.model.trees import parents_of
from distroml.runtime.workspace.workdir.backup.ledger import Ledger
from distroml.runtime.workspace.workdir.backup.notices import Notices
from distroml.runtime.workspace.workdir.backup.versions import Versions
from distroml.runtime.workspace.workdir.detection.boundaries import Ranks
from distroml.runtime.workspace.workdir.detection.formats import is_complete, is_lines
from distroml.runtime.workspace.workdir.detection.leases import Holder, LeasedFile
from distroml.runtime.workspace.workdir.detection.saves import (
    QUIET_S,
    SAVE_TIMEOUT_S,
    TORN_FILE_TIMEOUT_S,
    Written,
    shape_of,
)
from distroml.runtime.workspace.workdir.detection.scanning import Listing, Scanner, Stamp, Stamps
from distroml.runtime.workspace.workdir.detection.writers import Writers, runs

COMPARED_BYTES = 4096
"""Bytes compared at each end of a file's last version to decide whether the file was only appended to."""
MARKER_BYTES = 64
"""Maximum size of a marker file, which a script is assumed to write in a single call."""
CLOCK_SLACK_S = 0.05
"""Upper bound on how far file timestamps lag behind the wall clock."""


def age_s(changed_ns: int) -> float:
    return max(0.0, (time.time_ns() - changed_ns) / 1e9)


@dataclass
class Changes:
    """The differences between one scan of a working directory and its newest directory snapshot."""

    listing: Listing
    written: Stamps = field(default_factory=dict)
    """Files and links that are new or rewritten."""
    ongoing: Stamps = field(default_factory=dict)
    """Files that were appended to or stay open, such as logs. They do not count as a save."""
    made: Stamps = field(default_factory=dict)
    """Newly created directories."""
    deleted: dict[str, int] = field(default_factory=dict)
    """Deleted files and directories, each with a time by which it was gone."""
    open: set[str] = field(default_factory=set)
    """The files in ``written`` that are still open for writing."""
    saved_s: float = -math.inf
    """The time of the latest change (``saved_ns``), converted to the monotonic clock."""
    scanned_s: float = field(default_factory=time.monotonic)
    """When the scan began."""
    skipped: frozenset[str] = frozenset()
    """Directories that were not scanned, and count as unchanged."""

    def __bool__(self) -> bool:
        return self.has_save or bool(self.ongoing)

    @property
    def has_save(self) -> bool:
        return bool(self.written or self.made or self.deleted)

    @property
    def files(self) -> Stamps:
        return self.written | self.ongoing

    @property
    def saved_ns(self) -> int:
        """The time of the latest change, ignoring ``ongoing`` files."""
        stamps = (*self.written.values(), *self.made.values())
        return max([0, *self.deleted.values(), *(stamp.changed_ns for stamp in stamps)])

    @property
    def changed_ns(self) -> int:
        return max([self.saved_ns, *(stamp.changed_ns for stamp in self.ongoing.values())])

    @property
    def quiet_s(self) -> float:
        return min(age_s(self.saved_ns), time.monotonic() - self.saved_s)

    @property
    def pause_s(self) -> float:
        """The time between the last write and the start of the scan, in which nothing is known to have changed."""
        return max(0.0, self.quiet_s - (time.monotonic() - self.scanned_s))

    def is_being_saved(self, ranks: Ranks) -> bool:
        """Return whether a thread that made some of these changes is still saving."""
        return any(path in self.written or path in self.made for path in ranks.saving)

    def skips(self, path: str) -> bool:
        return any(trees.is_within(path, directory) for directory in self.skipped)

    def omit_open(self) -> None:
        for path in self.open:
            del self.written[path], self.listing.files[path]
        self.open = set()

    def save_since(self, at_ns: int) -> list[Written]:
        made = [
            Written(f"{path}/") for path, stamp in self.made.items() if stamp.changed_ns >= at_ns
        ]
        return made + [
            Written(path, stamp.modified_ns, stamp.size_bytes)
            for path, stamp in self.written.items()
            if stamp.changed_ns >= at_ns
        ]


class ChangeFinder:
    """Finds the changes in a working directory, and tracks its open files in the snapshot record.

    Args:
        pinned: files whose changes are never backed up.
    """

    def __init__(
        self,
        ledger: Ledger,
        scanner: Scanner,
        versions: Versions,
        pinned: Collection[str],
        notices: Notices,
    ) -> None:
        self._ledger, self._scanner, self._versions = ledger, scanner, versions
        self._pinned, self._notices = pinned, notices
        self.has_skipped = False
        """Whether the last scan skipped a path that is unreadable or has an unsupported name."""
        self._early: set[str] = set()
        """Open files that were seen before the first step."""
        self._before_s = self._scanned_s = ledger.began_s + ledger.versions[-1].moment.until_s
        """The monotonic start times of the second to last scan and of the last one."""
        self._opened_s: dict[str, float] = {}
        self._saved_ns, self._saved_s = ledger.accepted_ns, -math.inf

    def find(self, skipped: frozenset[str] = frozenset()) -> Changes:
        """Scan the directory and return its changes, treating the directories in ``skipped`` as unchanged."""
        self._before_s, self._scanned_s = self._scanned_s, time.monotonic()
        ledger, listing = self._ledger, self._scanner.scan(skipped=skipped)
        changes = Changes(listing, scanned_s=self._scanned_s, skipped=skipped)
        self.has_skipped = bool(self._scanner.unreadable)
        if unreadable := self._scanner.unreadable:
            why = "it may not be read, or is a link to a name that is not UTF-8"
            self._notices.say("unreadable", f"{min(unreadable)} is not kept: {why}")
        for path, stamp in listing.files.items():
            if ledger.settled.get(path) == stamp or path in self._pinned or not self._fits(path):
                continue
            is_ongoing = self._stands(path, stamp) or self._was_appended_to(path, stamp)
            (changes.ongoing if is_ongoing else changes.written)[path] = stamp
        for path in listing.directories.keys() - ledger.directories:
            if path and self._scanner.keeps(f"{path}/") and self._fits(path):
                changes.made[path] = listing.directories[path]
        for path in ledger.entries.keys() - listing.files.keys() - listing.directories.keys():
            if changes.skips(path):
                continue
            parent = next(
                ancestor for ancestor in (*parents_of(path), "") if ancestor in listing.directories
            )
            changes.deleted[path] = listing.directories[parent].changed_ns
        ledger.closed = {
            path: stamp for path, stamp in ledger.closed.items() if path in changes.written
        }
        ledger.opened = {
            path: at_ns for path, at_ns in ledger.opened.items() if path in changes.written
        }
        ledger.openers = {
            path: pids for path, pids in ledger.openers.items() if path in ledger.opened
        }
        self._opened_s = {path: at for path, at in self._opened_s.items() if path in ledger.opened}
        if changes.saved_ns > self._saved_ns:
            self._saved_s = self._dated(changes.saved_ns)
        self._saved_ns, changes.saved_s = max(changes.saved_ns, ledger.accepted_ns), self._saved_s
        return changes

    def probe(self, changes: Changes, ranks: Ranks, writers: Writers) -> None:
        """Classify the written files of running scripts as closed, being saved, or permanently open like logs."""
        ledger, closed = self._ledger, {}
        for path in list(ledger.standing):
            # A file closed by its writer's death still counts as permanently open.
            if self._is_closed(path) and writers.are_healthy():
                del ledger.standing[path]
                ledger.in_place.discard(path)
        for path, stamp in list(changes.written.items()):
            if ledger.closed.get(path) == stamp:
                ledger.opened.pop(path, None)
                continue
            with (
                contextlib.suppress(FileNotFoundError, NotADirectoryError),
                LeasedFile(self._scanner.root / path) as file,
            ):
                is_closed = file.freeze()
                holders = [] if is_closed else file.holders()
                # Try again: a small file may have been closed during the search for its writer.
                if is_closed or (not holders and file.freeze()):
                    closed[path] = file.stamp
                elif self._becomes_long_lived(path, file, holders, changes, ranks):
                    changes.ongoing[path] = ledger.standing[path] = changes.written.pop(path)
                else:
                    changes.open.add(path)
        # A process that is killed closes its files like one that is done with them.
        if closed and writers.are_healthy():
            ledger.closed |= closed
            ledger.opened = {path: at for path, at in ledger.opened.items() if path not in closed}

    def torn(self, changes: Changes, since_ns: int) -> list[str]:
        """Return the files written since ``since_ns`` that are truncated or whose writer may have died."""
        ledger, paths = self._ledger, []
        for path, stamp in changes.written.items():
            if stamp.is_link or stamp.changed_ns < since_ns:
                continue
            complete = self.is_complete(path)
            is_new = path not in ledger.settled and path not in ledger.opened
            is_marker = is_new and stamp.size_bytes <= MARKER_BYTES
            if complete is False or not (complete or is_marker or ledger.closed.get(path) == stamp):
                paths.append(path)
        return paths

    def is_abandoned(self, path: str) -> bool:
        """Return whether a file has no writer and is truncated, or was last open in a process that may have died."""
        complete, pids = self.is_complete(path), self._ledger.openers.get(path)
        may_be_cut = path in self._ledger.opened and not (pids and all(map(runs, pids)))
        with contextlib.suppress(OSError), LeasedFile(self._scanner.root / path) as file:
            return file.freeze() and (complete is False or may_be_cut)
        return False

    def is_complete(self, path: str) -> bool | None:
        """Return whether a file is complete according to its format, or None if that cannot be determined."""
        with contextlib.suppress(OSError), LeasedFile(self._scanner.root / path) as file:
            return bool(file.link) or is_complete(path, file.descriptor, file.stamp.size_bytes)
        return None

    def _dated(self, changed_ns: int) -> float:
        """Convert the timestamp of a newly found change to a monotonic time no earlier than the previous scan.

        The wall clock may jump, or differ from a file server's. A save that appeared older than it is would be mistaken
        for finished, and be paired with an earlier save of other nodes.
        """
        now_s = time.monotonic()
        by_clock_s = now_s - age_s(changed_ns)
        return by_clock_s if by_clock_s >= self._before_s - CLOCK_SLACK_S else now_s

    def _open_for_s(self, path: str) -> float:
        if path not in self._opened_s:
            self._opened_s[path] = self._dated(self._ledger.opened[path])
        return time.monotonic() - self._opened_s[path]

    def _fits(self, path: str) -> bool:
        if problem := trees.path_problem(path):
            self.has_skipped = True
            self._notices.say("name", f"{path!r} is not kept: it {problem}")
        return not problem

    def _stands(self, path: str, stamp: Stamp) -> bool:
        was = self._ledger.standing.get(path)
        return was is not None and was.inode == stamp.inode

    def _is_closed(self, path: str) -> bool:
        """Return whether a permanently open file has been closed or replaced."""
        with contextlib.suppress(OSError), LeasedFile(self._scanner.root / path) as file:
            return not self._stands(path, file.stamp) or file.freeze()
        return True

    def _becomes_long_lived(
        self, path: str, file: LeasedFile, holders: list[Holder], changes: Changes, ranks: Ranks
    ) -> bool:
        """Return whether an open file now counts as permanently open rather than as part of a save."""
        ledger = self._ledger
        ledger.openers[path] = [holder.pid for holder in holders]
        if path not in ledger.opened and not ranks.training:
            self._early.add(path)
        ledger.opened.setdefault(path, file.stamp.changed_ns)
        stands = self._open_for_s(path) >= TORN_FILE_TIMEOUT_S or (
            bool(holders)
            and (
                any(holder.appends or holder.maps for holder in holders)
                or self._has_passed_a_boundary(path, file, holders, ranks)
                or self._has_outlasted_a_save(path, file, holders, changes)
            )
        )
        if not stands:
            return False
        del ledger.opened[path]
        self._early.discard(path)
        is_in_place = any(holder.reads and not holder.appends for holder in holders)
        (ledger.in_place if is_in_place else ledger.logs).add(path)
        return True

    def _has_passed_a_boundary(
        self, path: str, file: LeasedFile, holders: list[Holder], ranks: Ranks
    ) -> bool:
        """Return whether a file stayed open across a step boundary, and so is not part of a save.

        This applies only to files that a training process has open, or that were opened before the first step.
        """
        opened_ns, idle_pids = (
            self._ledger.opened[path],
            {process.pid for process in ranks.processes},
        )
        if ranks.declares:
            idle_pids = {
                process.pid for process in ranks.processes if process.declared > process.answered
            }
        elif path in ranks.saving or not (ranks.are_held or opened_ns < ranks.passed_ns):
            return False
        if not (path in self._early or any(holder.pid in idle_pids for holder in holders)):
            return False
        # Saves by native threads are not reported, so check the file's format too.
        is_cut = is_complete(path, file.descriptor, file.stamp.size_bytes) is False
        return not is_cut or self._open_for_s(path) >= SAVE_TIMEOUT_S

    def _has_outlasted_a_save(
        self, path: str, file: LeasedFile, holders: list[Holder], changes: Changes
    ) -> bool:
        """Return whether a file has been open so long, and is so unlike a save, that snapshots cannot wait for it."""
        ledger, opened_ns = self._ledger, self._ledger.opened[path]
        shape = shape_of(path)  # ignore similar files, which belong to the same save
        others = (
            stamp.changed_ns for name, stamp in changes.written.items() if shape_of(name) != shape
        )
        outlasted_s = (max(others, default=0) - opened_ns) / 1e9
        is_old = self._open_for_s(path) >= SAVE_TIMEOUT_S
        if is_complete(path, file.descriptor, file.stamp.size_bytes) is False:
            return False
        if is_lines(file.descriptor):
            return outlasted_s > 0 or is_old
        was_saved = (path in ledger.entries and path not in ledger.logs) or any(
            shape_of(path) in dict(pattern) for pattern in ledger.saves
        )
        is_database = any(holder.reads for holder in holders)
        return (is_database or not was_saved) and (outlasted_s >= QUIET_S or is_old)

    def _was_appended_to(self, path: str, stamp: Stamp) -> bool:
        was, entry = self._ledger.settled.get(path), self._ledger.entries.get(path)
        if not (was and entry and entry.blob and was.inode == stamp.inode):
            return False
        if not 0 < entry.size_bytes < stamp.size_bytes:
            return False
        length = min(COMPARED_BYTES, entry.size_bytes)
        with (
            contextlib.suppress(OSError),
            self._versions.holder_of(entry).path(entry.blob).open("rb") as old,
            LeasedFile(self._scanner.root / path) as new,
        ):
            for at in (0, entry.size_bytes - length):
                if (part := os.pread(old.fileno(), length, at)) != os.pread(
                    new.descriptor, length, at
                ):
                    return False
            # A counter that goes from 10 to 100 was not appended to.
            if part.endswith(b"\n") or length >= MARKER_BYTES:
                self._ledger.logs.add(path)
                return True
        return False
