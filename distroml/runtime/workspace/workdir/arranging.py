"""Rebuilds a working directory as the submitted code plus given entries, displacing conflicting files."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Collection

from distroml.model.trees import Entry, is_within, parents_of, path_problem
from distroml.runtime.workspace.workdir.backup.ledger import Ledger
from distroml.runtime.workspace.workdir.code import has_contents, place
from distroml.runtime.workspace.workdir.detection.scanning import Listing, Stamp, Stamps
from distroml.runtime.workspace.workdir.layout import Check
from distroml.runtime.workspace.workdir.merge import Entries, without_clashes
from distroml.runtime.workspace.workdir.site import WorkdirContext

CODE_AGE_NS = 2 * 10**9
"""How far submitted files are backdated, since some scripts treat the newest file as their last save."""
SPARES_CODE_NS = 10**18
"""The date, in 2001, of submitted files that are unpacked before the dates of the job's other files are known."""


class Arrangement:
    """One attempt to make the working directory match the submitted code overlaid with ``entries``.

    An attempt is safe to interrupt: the snapshot record (``ledger``) may then omit correct files, but never lists a
    wrong one.

    Args:
        spared: paths that are left unchanged on disk.
        in_log: files that may be deleted rather than displaced, because they are committed or were superseded by a
            commit.
        only_grown: whether the spared files were only appended to, so that their directories' times still match
            ``entries``.
    """

    def __init__(
        self,
        site: WorkdirContext,
        ledger: Ledger,
        entries: Entries,
        *,
        spared: Collection[str],
        in_log: Entries,
        only_grown: bool = False,
    ) -> None:
        self._site, self._ledger, self._entries = site, ledger, entries
        self._spared, self._in_log, self._only_grown = spared, in_log, only_grown
        files = {path for path, entry in entries.items() if not entry.is_directory}
        code = {
            path: entry for path, entry in site.code.items() if files.isdisjoint(parents_of(path))
        }
        self._wanted = without_clashes(code | entries)
        self.settled: Stamps = {}
        self.set_aside: list[str] = []

    def make(self, listing: Listing, check: Check, code_ns: int = 0) -> None:
        """Remove unwanted files and create missing ones, without reading files that are known to be correct.

        With ``code_ns``, submitted files get that date.

        Raises:
            MissingBlob: a blob must be fetched first.
        """
        touched = []
        for path, stamp in listing.files.items():
            if path in self._spared:
                if was := self._ledger.settled.get(path):
                    self.settled[path] = was
            elif not path_problem(path) and self._clear(path, stamp):
                touched.append(path)
        self._remove_directories(listing, touched)
        missing = [
            entry
            for path, entry in self._wanted.items()
            if path not in self.settled and path not in self._spared and not self._is_there(entry)
        ]
        times = (entry.modified_ns - CODE_AGE_NS for entry in self._entries.values())
        shipped_ns = code_ns or min(times, default=time.time_ns() - CODE_AGE_NS) if missing else 0
        for entry in sorted(missing, key=_age):
            check()
            self._place(entry, shipped_ns)
        self._date_directories([*touched, *(entry.path for entry in missing)], shipped_ns)

    def _clear(self, path: str, stamp: Stamp) -> bool:
        """Delete or displace a file unless it is known to be the wanted version; return whether it was removed."""
        site, ledger, wanted = self._site, self._ledger, self._wanted.get(path)
        shipped = site.code.get(path)
        known = (ledger.entries.get(path) or shipped) if ledger.settled.get(path) == stamp else None
        if known and known == wanted:
            self.settled[path] = stamp
            return False
        is_elsewhere = known and known in (shipped, self._in_log.get(path))
        if is_elsewhere or (wanted and has_contents(site.run.files / path, wanted)):
            (site.run.files / path).unlink()
        else:
            site.aside.move(path, ledger.generation)
            self.set_aside.append(path)
        return True

    def _remove_directories(self, listing: Listing, touched: list[str]) -> None:
        """Remove unwanted empty directories, since scripts may resume from one merely because it exists."""
        scanner, emptied = (
            self._site.scanner,
            {parent for path in touched for parent in parents_of(path)},
        )
        needed = {
            "",
            *self._spared,
            *(parent for path in self._wanted for parent in parents_of(path)),
        }
        needed.update(path for path, entry in self._wanted.items() if entry.is_directory)
        for path in reversed(listing.directories):
            if path not in needed and (path in emptied or scanner.keeps(f"{path}/")):
                with contextlib.suppress(OSError):  # it still has unscanned files
                    (scanner.root / path).rmdir()

    def _is_there(self, entry: Entry) -> bool:
        """Return whether a directory, or a submitted file that scans skip, is already in place."""
        scanner, path = self._site.scanner, entry.path
        if entry.is_directory:
            return (scanner.root / path).is_dir()
        stamp = scanner.stamp(path)
        if stamp and stamp == self._ledger.settled.get(path) and path not in self._entries:
            self.settled[path] = stamp
        return path in self.settled

    def _place(self, entry: Entry, shipped_ns: int) -> None:
        site, path = self._site, self._site.run.files / entry.path
        # This is a submitted file that scans skip. Ignore .git, which even read-only Git commands rewrite.
        if path.is_file() and not is_within(entry.path, ".git") and not has_contents(path, entry):
            site.aside.move(entry.path, self._ledger.generation)
            self.set_aside.append(entry.path)
        place(entry, site.run.files, site.versions.holder_of(entry))
        if not entry.modified_ns:
            _date(site.run.files / entry.path, shipped_ns)
        if not entry.is_directory and (stamp := site.scanner.stamp(entry.path)):
            self.settled[entry.path] = stamp

    def _date_directories(self, touched: list[str], shipped_ns: int) -> None:
        """Restore the modification times of directories, except those that contain spared files.

        This must run last, because creating a file updates its directory's time.
        """
        root = self._site.run.files
        spared = {
            parent for path in self._spared if not self._only_grown for parent in parents_of(path)
        }
        changed = {parent for path in touched for parent in parents_of(path)}
        written = {parent for path in self._entries for parent in (path, *parents_of(path))}
        for path in changed - spared - written if shipped_ns else ():
            _date(root / path, shipped_ns)
        for entry in sorted(self._entries.values(), key=_age):
            if entry.is_directory and entry.path not in spared and entry.path not in self._spared:
                _date(root / entry.path, entry.modified_ns)


def arrange_code(site: WorkdirContext, ledger: Ledger, check: Check) -> Stamps:
    """Make the working directory hold only the submitted code, and return its stamps.

    Raises:
        MissingBlob: a blob must be fetched first.
    """
    arrangement = Arrangement(site, ledger, {}, spared=(), in_log={})
    arrangement.make(site.scanner.scan(), check, SPARES_CODE_NS)
    return arrangement.settled


def _age(entry: Entry) -> int:
    """Return the sort key that recreates files oldest first; some scripts use ctime, which cannot be set."""
    return entry.modified_ns


def _date(path: os.PathLike[str], modified_ns: int) -> None:
    with contextlib.suppress(FileNotFoundError):
        if os.lstat(path).st_mtime_ns != modified_ns:
            os.utime(path, ns=(time.time_ns(), modified_ns), follow_symlinks=False)
