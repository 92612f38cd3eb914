"""Takes a point-in-time copy of a working directory while its scripts keep running.

The changed files are opened and frozen with leases, and a second scan confirms that nothing changed meanwhile. After
that, scripts may freely delete, replace or append to files; a script that rewrites a file in place blocks until that
file is copied.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections import Counter
from collections.abc import Callable

from distroml.model.trees import Entry, is_within, parents_of
from distroml.runtime.workspace.workdir.backup.ledger import Ledger, Version
from distroml.runtime.workspace.workdir.backup.notices import Notices
from distroml.runtime.workspace.workdir.backup.versions import Versions
from distroml.runtime.workspace.workdir.detection.changes import Changes
from distroml.runtime.workspace.workdir.detection.leases import LeasedFile, file_time_ns
from distroml.runtime.workspace.workdir.detection.scanning import Scanner, Stamp
from distroml.runtime.workspace.workdir.merge import Entries

MAX_FILES = 50_000
"""Maximum number of files and directories that one node backs up for a run."""
MAX_HELD = 256
"""Number of most recently changed files that are locked against writers together.

The other files are copied only if they are still unchanged.
"""
SYNCED_BYTES = 64 * 1024**2
"""Size from which a memory-mapped file is synced instead of being copied for every snapshot.

A write through a mapping updates the file's time only if its page is clean, so syncing makes later writes detectable.
"""
TICK_S, MAX_TICKS = 0.001, 20


class TooManyFiles(OSError):
    """A working directory exceeds ``MAX_FILES``. Unlike a full disk, this is not transient."""


class Capturer:
    """Copies changed files into a consistent directory snapshot, reusing copies from failed attempts."""

    def __init__(
        self, ledger: Ledger, scanner: Scanner, versions: Versions, notices: Notices
    ) -> None:
        self._ledger, self._scanner, self._versions = ledger, scanner, versions
        self._notices = notices
        self._copied: dict[str, tuple[Stamp, Entry]] = {}

    @property
    def blobs(self) -> set[str]:
        return {entry.blob for _, entry in self._copied.values()}

    def capture(
        self,
        changes: Changes,
        *,
        is_still: Callable[[], bool] = lambda: True,
        frozen: Callable[[], None] = lambda: None,
        catch_s: float = 0.0,
        checks_maps: bool = False,
        may_add: bool = False,
    ) -> Entries | None:
        """Copy the changed files; return all entries that scripts have written, or None if they changed meanwhile.

        On success, the ledger records the copied files as settled.

        Args:
            is_still: called once the files are frozen; returning False aborts the capture.
            frozen: called as soon as the scripts may continue.
            catch_s: how long to wait for an open file to be closed; it is then copied as it is.
            checks_maps: read files that change in place twice, because their writers are not paused.
            may_add: tolerate files that appear meanwhile, and leave them for the next capture.

        Raises:
            OSError: the disk is full.
        """
        if self._leave_out_crowded(changes):
            return None
        with (
            contextlib.suppress(FileNotFoundError, NotADirectoryError),
            contextlib.ExitStack() as stack,
        ):
            files = changes.files
            recent = sorted(files, key=lambda path: files[path].changed_ns)[-MAX_HELD:]
            held = {
                path: stack.enter_context(LeasedFile(self._scanner.root / path)) for path in recent
            }
            if not all(self._freeze(path, held[path], changes, catch_s) for path in recent):
                return None
            _await_next_tick(changes.changed_ns)
            in_place = self._ledger.in_place & files.keys()
            if not all(self._copy(path, held, changes, twice=checks_maps) for path in in_place):
                return None
            if not (is_still() and self._is_as_listed(changes, may_add=may_add)):
                return None
            frozen()
            rest = sorted(files.keys() - in_place, key=lambda path: files[path].size_bytes)
            if all(self._copy(path, held, changes) for path in rest):
                return self._settle(changes)
        return None

    def _freeze(self, path: str, file: LeasedFile, changes: Changes, catch_s: float) -> bool:
        listed = changes.listing.files[path]
        if path in changes.ongoing:
            if path not in self._ledger.standing:
                file.freeze()
            return file.stamp.inode == listed.inode
        if not file.freeze(catch_s):
            return False
        if catch_s:
            changes.written[path] = changes.listing.files[path] = listed = file.stamp
        return file.stamp == listed

    def _is_as_listed(self, changes: Changes, *, may_add: bool) -> bool:
        was, now = changes.listing, self._scanner.scan(skipped=changes.skipped)
        for before, after in zip(was, now, strict=True):
            if not (before.keys() <= after.keys() if may_add else before.keys() == after.keys()):
                return False
        may_grow = self._ledger.logs - changes.written.keys()
        return all(
            stamp == was.files[path]
            or (path in may_grow and stamp.size_bytes > was.files[path].size_bytes)
            or (path in self._ledger.in_place and path in changes.ongoing)
            for path, stamp in now.files.items()
            if path in was.files
        )

    def _copy(
        self, path: str, held: dict[str, LeasedFile], changes: Changes, *, twice: bool = False
    ) -> bool:
        stamp, is_in_place = changes.listing.files[path], path in self._ledger.in_place
        with held.pop(path, None) or LeasedFile(self._scanner.root / path) as file:
            if is_in_place:
                if stamp.size_bytes >= SYNCED_BYTES:
                    os.fdatasync(file.descriptor)
                stamp = changes.listing.files[path] = file.restamp()
            elif path in self._copied and self._copied[path][0] == stamp:
                return True
            entry = self._versions.add(path, file, stamp)
            if twice and entry != self._versions.add(path, file, stamp):
                return False
            now = file.restamp()
        # Ignore ctime: a rename or deletion updates it without affecting the contents.
        is_same = now._replace(changed_ns=0) == stamp._replace(changed_ns=0)
        has_grown = now.inode == stamp.inode and entry.size_bytes == stamp.size_bytes
        if not (is_same or (path in changes.ongoing and has_grown)):
            return False
        self._copied[path] = stamp, entry
        return True

    def _settle(self, changes: Changes) -> Entries:
        ledger, listing, files = self._ledger, changes.listing, changes.files
        entries = {
            path: entry
            for path, entry in ledger.entries.items()
            if (not entry.is_directory and path in listing.files) or changes.skips(path)
        }
        entries |= {path: self._copied[path][1] for path in files}
        own = {parent for path in entries for parent in parents_of(path)}
        own.update(changes.made, ledger.entries)
        for path in own & listing.directories.keys():
            entries[path] = Entry(path=path, modified_ns=listing.directories[path].modified_ns)
        ledger.settled = {
            path: stamp
            for path, stamp in ledger.settled.items()
            if path in listing.files or changes.skips(path)
        }
        for path in files:
            ledger.settled[path] = stamp = listing.files[path]
            if path in ledger.in_place and stamp.size_bytes < SYNCED_BYTES:
                del ledger.settled[path]
        ledger.directories = {*listing.directories, *filter(changes.skips, ledger.directories)}
        ledger.logs = {
            path for path in ledger.logs if path in entries and path not in changes.written
        }
        self._copied = {}
        return entries

    def _leave_out_crowded(self, changes: Changes) -> bool:
        """If there are too many files, stop backing up the directory with the most; return whether that happened.

        A typical cause is an unpacked dataset.
        """
        ledger = self._ledger
        paths = {*ledger.entries, *changes.files, *changes.made} - changes.deleted.keys()
        if len(paths) <= MAX_FILES:
            return False
        counts = Counter(parent for path in paths for parent in parents_of(path))
        most = max(counts.values(), default=0)
        if most < len(paths) - MAX_FILES or not most:
            raise TooManyFiles(errno.EDQUOT, f"the job has more than {MAX_FILES:,} files")
        # Choose the innermost such directory, so that saves next to it are still backed up.
        crowded = max((path for path in counts if counts[path] >= 0.9 * most), key=len)
        ledger.left_out.add(crowded)
        self._scanner.left_out.add(crowded)
        self._notices.say(
            crowded,
            f"{crowded}/ is not kept, and would be lost with this node: the job has more than {MAX_FILES:,} files. "
            "Leave out with 'keep' what the script can make again, together with whatever marks it as done.",
        )
        last = ledger.versions[-1]
        left = {path: entry for path, entry in last.entries.items() if not is_within(path, crowded)}
        ledger.versions[-1] = Version(last.moment, left)
        return True


def _await_next_tick(changed_ns: int) -> None:
    """Wait briefly for the file system clock to pass ``changed_ns``, so that a later write changes the ctime."""
    for _ in range(MAX_TICKS):
        if file_time_ns() > changed_ns:
            return
        time.sleep(TICK_S)
