"""Backup and restoration of the files that a replacement process changes while it reruns the script's setup.

Scripts often start by emptying their log or output directory, which by now holds the job's output. Refusing that would
fail the script, so each file is backed up before it is changed, and restored when the newcomer has caught up. The
backups are on disk and shared by the node, so the worker can restore them if the newcomer dies.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import json
import os
import shutil
import stat
import time

from .. import callers, line
from ..hooks.features import say
from ..hooks.table import IN_PLACE
from ..workdir import events, open_files, save_files
from ..workdir.undo import segments, verdicts, versions, watches
from ..workdir.undo.segments import REMOVED, WRITTEN, Change, Segment
from ..workdir.undo.versions import stamp_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from ..workdir.events import Event
    from ..workdir.undo.aside import Aside
    from ..workdir.undo.segments import Entry
    from ..workdir.undo.versions import Stamp

_REWRITING = (events.WRITE, events.SAVE, events.TRUNCATE)


class Originals:
    """One node's backups of the files that replacement processes have changed.

    Args:
        folder: the real path of the working directory; hard links cannot cross its mount.
        notes: the backup directory, on the same mount. It exists only while there are backups.
        lock: the path of the lock file without its suffix; by default that of ``notes``.
        aside: for a folder that others may write, where a file goes back only if it is provably the newcomer's.
    """

    def __init__(self, folder: str, notes: str, lock: str = "", aside: Aside | None = None) -> None:
        self.aside = aside
        self.folder, self._notes, self._lock = folder, notes, f"{lock or notes}.lock"
        self._files, self._directories = (
            os.path.join(notes, "files"),
            os.path.join(notes, "directories"),
        )

    def note(self, path: str, before_ns: int, *, is_rewritten: bool) -> None:
        """Back up the files at or below ``path`` that were last modified before ``before_ns``.

        If ``is_rewritten``, the contents are about to change, so a copy is made instead of a hard link. Only the first
        backup of a path counts.
        """
        source = os.path.join(self.folder, path)
        if not os.access(source if is_rewritten else os.path.dirname(source), os.W_OK):
            return  # the script cannot change it either
        if os.path.lexists(source) and not (is_rewritten and os.path.isdir(source)):
            with self._locked():
                self._note_directory(os.path.dirname(path))
                self._note(path, before_ns, is_rewritten)

    def record(self, path: str, kind: int) -> Callable[[str, Stamp | None], None] | None:
        """Record a change of a file that has a backup, where a proof is needed. Return a function for reports about it."""
        if self.aside is None or not os.path.lexists(os.path.join(self._files, path)):
            return None
        segment, at_ns = (
            Segment(self._notes, 0, segments.SETUP, "0", 0, os.getpid()),
            time.time_ns(),
        )
        segment.create()
        before = stamp_of(os.path.join(self.folder, path))
        segment.add(Change(at_ns, kind, path, before, "", None, 0, 0, False, False))
        return functools.partial(segment.report, at_ns)

    def put_back(self, say: Callable[[str], object] = say) -> list[str]:
        """Restore the backups and return their paths. This is safe to interrupt and repeat.

        Args:
            say: gets a sentence about what stays or is set aside.
        """
        if not os.path.isdir(self._notes):
            return []
        with self._locked():
            times_ns = self._directory_times()
            for path in times_ns:
                os.makedirs(os.path.join(self.folder, path), exist_ok=True)
            found = segments.segments_in(self._notes)
            histories = verdicts.histories(
                entry for segment in found for entry in segment.entries()
            )
            paths = [
                path
                for path in list(_below(self._files))
                if self._put_back(path, histories.get(path, []), say)
            ]
            for path, modified_ns in times_ns.items():  # these distinguish old saves from new ones
                with contextlib.suppress(PermissionError):  # only its owner may
                    os.utime(os.path.join(self.folder, path), ns=(modified_ns, modified_ns))
            shutil.rmtree(self._notes, ignore_errors=True)
        for sentence in self.aside.news() if self.aside else ():
            say(sentence)
        return paths

    def _put_back(self, path: str, history: Sequence[Entry], say: Callable[[str], object]) -> bool:
        """Restore one backup, and return whether that was allowed. An existing file keeps its inode."""
        original, target = os.path.join(self._files, path), os.path.join(self.folder, path)
        old, now = stamp_of(original), stamp_of(target)
        if versions.is_same(old, now):
            return True
        is_plain = bool(old and now and old.kind == now.kind == versions.FILE)
        if self.aside is not None and now is not None:
            kept = ["", *self.aside.copies_of(target)]
            is_begun = is_plain and any(versions.is_mix(target, original, copy) for copy in kept)
            doubt = (
                verdicts.doubt_about(history, 0, now, is_half=False)
                if history
                else verdicts.UNPROVEN
            )
            if doubt and not is_begun:
                self.aside.keep(original, target)
                say(f"the recovery does not put back {path}, since it {doubt}")
                return False
            if not (is_begun or versions.is_contained(target, original)):
                versions.keep(
                    target, self.aside.reserve(target), is_rewritten=is_plain, max_bytes=now.size
                )
        versions.put_back(original, target, keeps_inode=is_plain)
        return True

    def _note(self, path: str, before_ns: int, is_rewritten: bool) -> None:
        source, target = os.path.join(self.folder, path), os.path.join(self._files, path)
        if f"{source}/".startswith(f"{self._notes}/"):
            return
        status = os.lstat(source)
        if stat.S_ISDIR(status.st_mode):
            if status.st_mtime_ns < before_ns:
                self._note_directory(path)
            for name in os.listdir(source):
                self._note(os.path.join(path, name), before_ns, False)
            return
        is_plain = stat.S_ISREG(status.st_mode)
        is_linked = os.path.lexists(target) and os.path.samestat(status, os.lstat(target))
        is_due = status.st_mtime_ns < before_ns and not os.path.lexists(target)
        os.makedirs(os.path.dirname(target), exist_ok=True)
        if is_rewritten and is_plain and (is_due or is_linked):
            versions.copy(source, target)
        elif is_due and (is_plain or stat.S_ISLNK(status.st_mode)):
            versions.keep(source, target)
        if is_due:
            self.record(path, REMOVED)  # the history begins with the backup, and the file may go

    def _note_directory(self, path: str) -> None:
        modified_ns = os.stat(os.path.join(self.folder, path)).st_mtime_ns
        os.makedirs(self._notes, exist_ok=True)
        with open(self._directories, "a") as file:
            file.write(json.dumps([path, modified_ns]) + "\n")

    def _directory_times(self) -> dict[str, int]:
        times_ns: dict[str, int] = {}
        with contextlib.suppress(FileNotFoundError), open(self._directories) as file:
            for row in file:
                with contextlib.suppress(ValueError):  # truncated by a crash
                    times_ns.setdefault(*json.loads(row))
        return times_ns

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with open(self._lock, "ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


class Guard:
    """The policy that backs up files before this process changes them, until ``end`` is called.

    Args:
        seen_as: the working directory's path as the script sees it.
        began_ns: the newcomer's start time. Files modified since then are its own.
        over: a marker file that ``end`` creates, to stop the guards of the script's other processes.
    """

    def __init__(self, originals: Originals, seen_as: str, began_ns: int, over: str) -> None:
        self._originals, self._began_ns, self._over = originals, began_ns, over
        self._tops = (os.path.realpath(seen_as), originals.folder)
        self._is_external = originals.aside is not None
        """Whether the folder may be huge and have other writers. Only what the script names and destroys is backed up then."""
        self._reports: dict[str, Callable[[str, Stamp | None], None]] = {}
        kinds = set(events.CHANGES) - {events.MKDIR, events.REMOVE_TREE}
        self._subscription = events.subscribe(
            IN_PLACE, kinds, self._before, self._after, steers=True
        )

    def end(self) -> None:
        """Restore the backups, and move this process's write offsets to the ends of the restored files."""
        self._subscription.cancel()
        with callers.Unseen():
            with open(self._over, "ab"):
                pass
            writers = {fd: self._within(path) or "" for fd, path in open_files.writers().items()}
            for descriptor, path in writers.items():
                if path in self._reports and (stamp := watches.stamp_if_at_end(descriptor)):
                    with contextlib.suppress(OSError):
                        self._reports[path](watches.LEFT, stamp)
            paths = set(self._originals.put_back())
        for descriptor in (descriptor for descriptor, path in writers.items() if path in paths):
            with contextlib.suppress(OSError):
                os.lseek(descriptor, 0, os.SEEK_END)

    def _before(self, event: Event) -> None:
        """Back up what an operation is about to change. If that is impossible, refuse it, which is better than the loss."""
        if not event.path or type(event.instead) is int:
            return
        if os.path.exists(self._over) or line.is_left_running(os.path.dirname(self._over)):
            self._subscription.cancel()
            return
        try:
            with callers.Unseen():
                self._back_up(event)
        except OSError as error:
            event.error = error

    def _back_up(self, event: Event) -> None:
        kind = event.kind
        if kind == events.COMMAND:
            if save_files.may_remove(event):
                for path in save_files.removed_by(event) if self._is_external else [self._tops[0]]:
                    self._note(save_files.unfollowed(path), is_rewritten=False)
            return
        path = self._changed_by(event)
        if kind in _REWRITING:
            # Restoring a copy would discard what others append in the meantime.
            is_spared = self._is_external and event.flags & os.O_APPEND
            if not is_spared and (kind == events.TRUNCATE or event.flags & os.O_ACCMODE):
                self._note(path, is_rewritten=True)
        elif kind != events.LINK:
            for changed in filter(None, (save_files.unfollowed(event.source), path)):
                self._note(changed, is_rewritten=False)
        inner = None if kind in (events.REMOVE, events.RMDIR) else self._within(path)
        if inner and (report := self._originals.record(inner, WRITTEN)):
            self._reports[inner] = report

    def _after(self, event: Event) -> None:
        if (
            not self._reports
            or event.kind in (events.COMMAND, events.REMOVE, events.RMDIR)
            or not event.path
        ):
            return
        path = self._changed_by(event)
        report = self._reports.get(self._within(path) or "")
        with callers.Unseen(), contextlib.suppress(OSError):
            if report and event.mode and type(event.instead) is not int:
                watch = watches.Watch(IN_PLACE, report, max_writes=watches.MAX_STAMPED_IN_SETUP)
                watch.begin(event.result, None if event.flags & os.O_TRUNC else stamp_of(path))
            elif report and not event.mode:
                report(
                    watches.LEFT if event.kind == events.WRITE else watches.CLOSED, stamp_of(path)
                )

    def _changed_by(self, event: Event) -> str:
        """A write follows a symlink, but a removal affects the link itself."""
        return event.real if event.kind in _REWRITING else save_files.unfollowed(event.path)

    def _note(self, path: str, *, is_rewritten: bool) -> None:
        inner = self._within(path)
        if inner is not None and "__pycache__" not in inner:
            with contextlib.suppress(FileNotFoundError):
                self._originals.note(inner, self._began_ns, is_rewritten=is_rewritten)

    def _within(self, path: str) -> str | None:
        tops = (top for top in self._tops if f"{path}/".startswith(f"{top}/"))
        return next((path[len(top) + 1 :] for top in tops), None)


def _below(top: str) -> Iterator[str]:
    for parent, directories, files in os.walk(top):
        links = (name for name in directories if os.path.islink(os.path.join(parent, name)))
        for name in (*files, *links):
            yield os.path.relpath(os.path.join(parent, name), top)
