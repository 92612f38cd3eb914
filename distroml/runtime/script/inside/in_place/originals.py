"""Undoes what a newcomer does to existing files while it runs its script from the top.

Scripts begin by emptying their log or their output directory, which by now holds what the job has written. Refusing that would
fail the script, so each file is noted before it is changed, and put back when the newcomer has caught up. The notes are on disk
and shared by the node: after a death the worker puts them back.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import shutil
import stat
import threading

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

_LINKED_EVENTS = {"os.remove": ((0, 1),), "os.rmdir": ((0, 1),), "os.rename": ((0, 2), (1, 3))}
"""Audit events that leave contents alone, with the places of each path and its directory's descriptor among the arguments."""
_COMMAND_EVENTS = {"os.system": 0, "subprocess.Popen": 1}
_REMOVES = re.compile(r"\b(rm|mv)\b")


class Originals:
    """The notes of one node.

    Args:
        folder: the working directory by its real path; links cannot be made across its mount.
        notes: a directory beside it.
    """

    def __init__(self, folder: str, notes: str) -> None:
        self.folder, self._notes = folder, notes
        self._files, self._directories = (
            os.path.join(notes, "files"),
            os.path.join(notes, "directories"),
        )

    def note(self, path: str, before_ns: int, *, is_rewritten: bool) -> None:
        """Keep a file, or all below a directory, as far as it was modified before that time. The first note of a path counts."""
        source = os.path.join(self.folder, path)
        if os.path.lexists(source) and not (is_rewritten and os.path.isdir(source)):
            with self._locked():
                self._note_directory(os.path.dirname(path))
                self._note(path, before_ns, is_rewritten)

    def put_back(self) -> list[str]:
        """Returns the paths of the files. It may be interrupted and repeated."""
        if not os.path.isdir(self._notes):
            return []
        with self._locked():
            times_ns = self._directory_times()
            for path in times_ns:
                os.makedirs(os.path.join(self.folder, path), exist_ok=True)
            paths = list(_below(self._files))
            for path in paths:
                _put_back(os.path.join(self._files, path), os.path.join(self.folder, path))
            for path, modified_ns in times_ns.items():  # old saves are told from new ones by these
                os.utime(os.path.join(self.folder, path), ns=(modified_ns, modified_ns))
            shutil.rmtree(self._notes, ignore_errors=True)
        return paths

    def _note(self, path: str, before_ns: int, is_rewritten: bool) -> None:
        source, target = os.path.join(self.folder, path), os.path.join(self._files, path)
        found = os.lstat(source)
        if stat.S_ISDIR(found.st_mode):
            if found.st_mtime_ns < before_ns:
                self._note_directory(path)
            for name in os.listdir(source):
                self._note(os.path.join(path, name), before_ns, False)
            return
        is_plain = stat.S_ISREG(found.st_mode)
        is_linked = os.path.lexists(target) and os.path.samestat(found, os.lstat(target))
        is_due = found.st_mtime_ns < before_ns and not os.path.lexists(target)
        os.makedirs(os.path.dirname(target), exist_ok=True)
        if is_rewritten and is_plain and (is_due or is_linked):
            partial = os.path.join(self._notes, "partial")
            shutil.copy2(source, partial)
            os.replace(partial, target)
        elif is_due and (is_plain or stat.S_ISLNK(found.st_mode)):
            os.link(source, target, follow_symlinks=False)

    def _note_directory(self, path: str) -> None:
        modified_ns = os.stat(os.path.join(self.folder, path)).st_mtime_ns
        os.makedirs(self._notes, exist_ok=True)
        with open(self._directories, "a") as file:
            file.write(json.dumps([path, modified_ns]) + "\n")

    def _directory_times(self) -> dict[str, int]:
        times_ns: dict[str, int] = {}
        with contextlib.suppress(FileNotFoundError), open(self._directories) as file:
            for line in file:
                with contextlib.suppress(ValueError):  # cut short by a death
                    times_ns.setdefault(*json.loads(line))
        return times_ns

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with open(f"{self._notes}.lock", "ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


class Guard:
    """Notes what this process is about to change, until ``end``.

    Args:
        seen_as: the path by which the script knows the working directory.
        began_ns: files that were modified since then are the newcomer's own.
        over: a file that ``end`` makes, for the guards of the script's other processes.
    """

    def __init__(self, originals: Originals, seen_as: str, began_ns: int, over: str) -> None:
        self._originals, self._began_ns, self._over = originals, began_ns, over
        self._tops = (os.path.realpath(seen_as), originals.folder)
        self._own = threading.local()
        self._is_over = False

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """An audit hook: https://docs.python.org/3/library/audit_events.html"""
        if self._is_over:
            return
        if event == "os.truncate" or (event == "open" and arguments[2] & os.O_ACCMODE):
            self.rewrites(arguments[0])
        elif event in _LINKED_EVENTS:
            for place, directory in _LINKED_EVENTS[event]:
                self._note(arguments[place], arguments[directory], is_rewritten=False)
        elif event in _COMMAND_EVENTS and _REMOVES.search(str(arguments[_COMMAND_EVENTS[event]])):
            self._note(self._tops[0], None, is_rewritten=False)

    def rewrites(self, path: Any) -> None:
        """This file is about to be opened for writing."""
        if not self._is_over:
            self._note(path, None, is_rewritten=True)

    def end(self) -> None:
        """Put all back. What this process has open for writing continues at its end."""
        self._is_over = True
        with open(self._over, "ab"):
            pass
        paths = set(self._originals.put_back())
        for name in os.listdir("/proc/self/fd") if paths else ():
            with contextlib.suppress(OSError):
                is_writer = fcntl.fcntl(int(name), fcntl.F_GETFL) & os.O_ACCMODE
                if is_writer and self._within(os.readlink(f"/proc/self/fd/{name}")) in paths:
                    os.lseek(int(name), 0, os.SEEK_END)

    def _note(self, given: Any, directory: int | None, *, is_rewritten: bool) -> None:
        if getattr(self._own, "is_noting", False) or not isinstance(
            given, (str, bytes, os.PathLike)
        ):
            return
        path = os.fsdecode(given)
        if directory is not None and directory >= 0:
            path = os.path.join(f"/proc/self/fd/{directory}", path)
        # A link is written through, but removed itself.
        parent, name = (path, "") if is_rewritten else os.path.split(os.path.normpath(path))
        found = self._within(os.path.normpath(os.path.join(os.path.realpath(parent), name)))
        if found is not None and "__pycache__" not in found and not os.path.exists(self._over):
            self._own.is_noting = True
            try:  # any other error fails the script, which is better than the loss of a file
                with contextlib.suppress(FileNotFoundError):
                    self._originals.note(found, self._began_ns, is_rewritten=is_rewritten)
            finally:
                self._own.is_noting = False

    def _within(self, path: str) -> str | None:
        tops = (top for top in self._tops if f"{path}/".startswith(f"{top}/"))
        return next((path[len(top) + 1 :] for top in tops), None)


def _below(top: str) -> Iterator[str]:
    for parent, directories, files in os.walk(top):
        links = (name for name in directories if os.path.islink(os.path.join(parent, name)))
        for name in (*files, *links):
            yield os.path.relpath(os.path.join(parent, name), top)


def _put_back(original: str, target: str) -> None:
    """A file that is there keeps its inode: processes may have it open or mapped."""
    os.makedirs(os.path.dirname(target), exist_ok=True)
    if os.path.islink(original) or os.path.islink(target) or not os.path.isfile(target):
        os.replace(original, target)
    elif not os.path.samefile(original, target):
        with open(original, "rb") as source, open(target, "r+b") as file:
            shutil.copyfileobj(source, file)
            file.truncate()
        shutil.copystat(original, target)
