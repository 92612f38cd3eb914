"""The folder in which saves are kept before a restarted script destroys them. ``unread_saves`` decides which.

``.set-aside/RUN/start-N`` holds what the script's start number N had saved, and ``starts.json`` beside it tells when each start began
and how far it got. All ranks and hosts that see a save also see these, so a spare host needs no other knowledge.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import json
import os
import shutil

from .save_files import SET_ASIDE
from .undo import versions

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    Progress = list[int] | None
    """The steps and the writes of a start at its last save, or None if it did not count from zero."""

FURTHEST_STARTS = 2
"""How many of the starts that got furthest stay. The best one may have been killed in the middle of its save."""
MAX_RECORDS = 1000
_PREFIX = "start-"
_OWN_FILES = _RECORDS, _ANNOUNCED, _LOCK = "starts.json", "announced", "lock"


def worth_keeping(starts: Collection[int], progress: Mapping[int, Progress]) -> set[int]:
    """Return the starts whose saves stay: the first, those that got furthest, and the last that cannot be compared."""
    later = sorted(starts)[1:]
    compared = [start for start in later if progress.get(start) is not None]
    compared.sort(key=lambda start: progress[start] or [])
    others = [start for start in later if start not in compared]
    return {min(starts), *compared[-FURTHEST_STARTS:], *others[-1:]}


def places(path: str, folder: str, removed: str) -> list[str]:
    """Return the directories that may hold a hard link to ``path``, best first.

    After the working ``folder`` come the user's own directories above the file, outermost first. None lies in the
    directory ``removed``, which the script may be deleting as a whole.
    """
    removed = removed if is_within(path, removed) else path
    parent = os.path.dirname(removed)
    device = os.stat(parent).st_dev
    above: list[str] = []
    while parent != os.sep and (status := os.stat(parent)).st_dev == device:
        if status.st_uid == os.geteuid() or not above:
            above.append(parent)
        parent = os.path.dirname(parent)
    is_safe = not is_within(os.path.join(folder, SET_ASIDE), removed)
    beside = [folder] if is_safe and os.stat(folder).st_dev == device else []
    return [place for place in (*beside, *reversed(above)) if os.access(place, os.W_OK)]


class SetAside:
    """One run's kept saves below one directory. Every method may be interrupted, and may run in several processes.

    Args:
        start: the number of the script's present start.
        began_ns: when it began, by the clock of the saves' file system.
    """

    def __init__(self, place: str, run: str, start: int, began_ns: int) -> None:
        self._place, self._start, self._began_ns = place, start, began_ns
        self._top = os.path.join(place, SET_ASIDE, run)
        self._records = os.path.join(self._top, _RECORDS)

    def keep(
        self, path: str, old: os.stat_result, others: Iterable[str], *, may_copy: bool
    ) -> list[str]:
        """Keep the file ``path`` and the ``others`` of its checkpoint, unless better saves are kept already.

        Return the files that were added. Without hard links, only ``path`` is kept, and an empty file takes its place.

        Raises:
            OSError: the file cannot be kept here.
        """
        with self._locked():
            try:
                return self._keep(path, old, others, may_copy)
            except OSError:
                self._remove_if_empty()
                raise

    def note(self, progress: Progress) -> bool:
        """Record how far the present start has got, and return True, if this run has kept anything here."""
        is_used = os.path.isdir(self._top)
        if is_used:
            with contextlib.suppress(OSError), self._locked():
                self._record(progress)
        return is_used

    def folder_of(self, kept: str) -> str:
        """Return the ``start-N`` directory that holds a kept file."""
        return os.path.join(self._top, os.path.relpath(kept, self._top).split(os.sep)[0])

    def is_first_to_announce(self, folder: str) -> bool:
        """Return True to one of the processes of this start that add to ``folder``."""
        mark = os.path.join(self._top, _ANNOUNCED)
        with contextlib.suppress(OSError), self._locked(), open(mark, "a+") as file:
            file.seek(0)
            said = [text for text in file if text.startswith(f"{self._start} ")]
            if (own := f"{self._start} {os.path.basename(folder)}\n") in said:
                return False
            file.truncate(0)
            file.writelines([*said, own])
        return True

    def discard(self, kept: Iterable[str]) -> None:
        with contextlib.suppress(OSError), self._locked():
            for path in kept:
                os.unlink(path)
            self._remove_if_empty()

    def release(self, path: str) -> None:
        """Let go of the links to ``path``, which is back in its place."""
        with contextlib.suppress(OSError):
            status, kept = os.lstat(path), (self._target(start, path) for start in self._starts())
            if same := [
                link for link in kept if os.path.lexists(link) and not _is_taken(link, status)
            ]:
                self.discard(same)

    def _remove_if_empty(self) -> None:
        for start in self._starts():
            if not self._holds_files(start):
                shutil.rmtree(self._folder(start), ignore_errors=True)
        if not self._starts():
            for name in _OWN_FILES:
                with contextlib.suppress(OSError):
                    os.unlink(os.path.join(self._top, name))
            with contextlib.suppress(OSError):  # --set-aside may have moved files here
                os.rmdir(self._top)
                os.rmdir(os.path.dirname(self._top))

    def _keep(
        self, path: str, old: os.stat_result, others: Iterable[str], may_copy: bool
    ) -> list[str]:
        if not is_unchanged(path, old):
            return []  # another rank was first
        records = self._record([0, 0])
        writers = [start for start, (began_ns, _) in records.items() if began_ns <= old.st_mtime_ns]
        start = max(writers, default=min(records) - 1)
        if _is_taken(self._target(start, path), old):  # the record of its writer is missing
            start = self._start - 1
        starts = {*self._starts(), start}
        staying = worth_keeping(starts, {start: record[1] for start, record in records.items()})
        if start not in staying:
            return []
        added = self._add(path, self._target(start, path), old, may_copy)
        for other in others if added else ():
            with contextlib.suppress(OSError):  # it is tried again when its own turn comes
                added += _link(other, self._target(start, other))
        for worse in starts - staying:
            # Renamed first, so that half a checkpoint never passes for a whole one.
            with contextlib.suppress(OSError):
                shutil.rmtree(removed := os.path.join(self._top, "removed"), ignore_errors=True)
                os.rename(self._folder(worse), removed)
                shutil.rmtree(removed)
        return added

    def _add(self, path: str, first: str, old: os.stat_result, may_copy: bool) -> list[str]:
        # One start may have had several saves at one path.
        names = itertools.chain([first], (f"{first}.{number}" for number in itertools.count(1)))
        target = next(name for name in names if not _is_taken(name, old))
        if os.path.lexists(target):
            return []
        try:
            return _link(path, target)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EEXIST):
                raise
            if may_copy:
                versions.copy(path, target)
            else:
                os.rename(path, target)
                versions.create_like(path, old)
        return [target]

    def _record(self, progress: Progress) -> dict[int, tuple[int, Progress]]:
        records: dict[int, tuple[int, Progress]] = {}
        with contextlib.suppress(OSError, ValueError, TypeError), open(self._records) as file:
            records = {start: (began_ns, got) for start, began_ns, got in json.load(file)}
        began_ns, known = before = records.get(self._start, (self._began_ns, []))
        furthest = None if progress is None or known is None else max(known, progress)
        records[self._start] = began_ns, furthest
        if records[self._start] != before:
            listed = {min(records), *self._starts(), *sorted(records)[-MAX_RECORDS:]}
            with contextlib.suppress(OSError):  # on a full disk, the saves matter more
                with open(f"{self._records}.next", "w") as file:
                    json.dump([[start, *records[start]] for start in listed & set(records)], file)
                os.replace(f"{self._records}.next", self._records)
        return records

    def _starts(self) -> list[int]:
        names = os.listdir(self._top) if os.path.isdir(self._top) else []
        numbers = (name[len(_PREFIX) :] for name in names if name.startswith(_PREFIX))
        return [int(number) for number in numbers if number.isdecimal()]

    def _holds_files(self, start: int) -> bool:
        return any(files for _, _, files in os.walk(self._folder(start)))

    def _folder(self, start: int) -> str:
        return os.path.join(self._top, f"{_PREFIX}{start}")

    def _target(self, start: int, path: str) -> str:
        inner = path[len(self._place) :] if is_within(path, self._place) else path
        return self._folder(start) + inner

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        os.makedirs(self._top, exist_ok=True)
        with open(os.path.join(self._top, _LOCK), "ab") as lock:
            with contextlib.suppress(OSError):  # some shared file systems have no locks
                fcntl.flock(lock, fcntl.LOCK_EX)
            try:
                yield
            finally:
                with contextlib.suppress(OSError):  # a process that was forked meanwhile has it too
                    fcntl.flock(lock, fcntl.LOCK_UN)


def release(path: str, folder: str, run: str) -> None:
    """Let go of a kept save that a resume from memory has put back at ``path``."""
    with contextlib.suppress(OSError):
        for place in {*places(path, folder, ""), folder}:
            SetAside(place, run, 0, 0).release(path)


def has_room_to_replace(kept: list[str]) -> bool:
    with contextlib.suppress(OSError):
        return shutil.disk_usage(kept[0]).free >= sum(map(os.path.getsize, kept))
    return True


def is_within(path: str, top: str) -> bool:
    return bool(top) and f"{path}/".startswith(f"{top}/")


def is_unchanged(path: str, old: os.stat_result) -> bool:
    try:
        now = os.lstat(path)
    except OSError:
        return False
    return os.path.samestat(now, old) and now.st_mtime_ns == old.st_mtime_ns


def detach(path: str, old: os.stat_result, places: Iterable[str], *, is_emptied: bool) -> None:
    """Part ``path`` from the links that keep ``old`` in these places, so that writing to it spares them.

    It gets a new inode, unless the user has other hard links to it, which must see what the script writes.
    """
    if not is_unchanged(path, old) or (count := os.stat(path).st_nlink) < 2:
        return
    if count > 1 + len(kept := _links_to(old, places)):
        with contextlib.suppress(OSError):  # without room for a copy, the kept save matters more
            for link in kept:
                versions.copy(link, link)
            return
    if not is_emptied:
        versions.copy(path, path)
        return
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    versions.create_like(path, old)


def _links_to(old: os.stat_result, places: Iterable[str]) -> list[str]:
    found = []
    for place in places:
        for parent, _, names in os.walk(os.path.join(place, SET_ASIDE)):
            paths = (os.path.join(parent, name) for name in names)
            found += [path for path in paths if is_unchanged(path, old)]
    return found


def _is_taken(target: str, old: os.stat_result) -> bool:
    """Return whether ``target`` exists and is neither a link to the file ``old`` nor a copy of it."""
    try:
        kept = os.lstat(target)
    except OSError:
        return False
    return (kept.st_mtime_ns, kept.st_size) != (old.st_mtime_ns, old.st_size)


def _link(path: str, target: str) -> list[str]:
    os.makedirs(os.path.dirname(target), exist_ok=True)
    os.link(path, target)
    return [target]
