"""Backup and restoration of the files that a replacement process changes while it reruns the script's setup.

Scripts often start by emptying their log or output directory, which by now holds the job's output. Refusing that would
fail the script, so each file is backed up before it is changed, and restored when the newcomer has caught up. The
backups are on disk and shared by the node, so the worker can restore them if the newcomer dies.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import glob
import itertools
import json
import os
import re
import shlex
import shutil
import stat
import threading

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

_LINKED_EVENTS = {"os.remove": ((0, 1),), "os.rmdir": ((0, 1),), "os.rename": ((0, 2), (1, 3))}
"""Audit events that leave file contents intact, with the argument indices of each (path, dir_fd) pair."""
_COMMAND_EVENTS = {"os.system": 0, "subprocess.Popen": 1}
_REMOVES = re.compile(r"\b(rm|mv)\b")
MAX_COPIED_BYTES = 64 * 2**20
"""The largest file that is copied where no hard link to it can be made."""


class Originals:
    """One node's backups of the files that replacement processes have changed.

    Args:
        folder: the real path of the working directory; hard links cannot cross its mount.
        notes: the backup directory, on the same mount. It exists only while there are backups.
        lock: the path of the lock file without its suffix; by default that of ``notes``.
    """

    def __init__(self, folder: str, notes: str, lock: str = "") -> None:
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

    def put_back(self) -> list[str]:
        """Restore all backups and return their paths. This is safe to interrupt and repeat."""
        if not os.path.isdir(self._notes):
            return []
        with self._locked():
            times_ns = self._directory_times()
            for path in times_ns:
                os.makedirs(os.path.join(self.folder, path), exist_ok=True)
            paths = list(_below(self._files))
            for path in paths:
                _put_back(os.path.join(self._files, path), os.path.join(self.folder, path))
            for path, modified_ns in times_ns.items():  # these distinguish old saves from new ones
                with contextlib.suppress(PermissionError):  # only its owner may
                    os.utime(os.path.join(self.folder, path), ns=(modified_ns, modified_ns))
            shutil.rmtree(self._notes, ignore_errors=True)
        return paths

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
            self._copy(source, target)
        elif is_due and (is_plain or stat.S_ISLNK(status.st_mode)):
            try:
                os.link(source, target, follow_symlinks=False)
            except OSError:  # an external folder may span mounts, or have no hard links
                if status.st_size > MAX_COPIED_BYTES:
                    raise
                self._copy(source, target)

    def _copy(self, source: str, target: str) -> None:
        partial = os.path.join(self._notes, "partial")
        shutil.copy2(source, partial, follow_symlinks=False)
        os.replace(partial, target)

    def _note_directory(self, path: str) -> None:
        modified_ns = os.stat(os.path.join(self.folder, path)).st_mtime_ns
        os.makedirs(self._notes, exist_ok=True)
        with open(self._directories, "a") as file:
            file.write(json.dumps([path, modified_ns]) + "\n")

    def _directory_times(self) -> dict[str, int]:
        times_ns: dict[str, int] = {}
        with contextlib.suppress(FileNotFoundError), open(self._directories) as file:
            for line in file:
                with contextlib.suppress(ValueError):  # truncated by a crash
                    times_ns.setdefault(*json.loads(line))
        return times_ns

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with open(self._lock, "ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


class Guard:
    """An audit hook that backs up files before this process changes them, until ``end`` is called.

    Args:
        seen_as: the working directory's path as the script sees it.
        began_ns: the newcomer's start time. Files modified since then are its own.
        over: a marker file that ``end`` creates, to stop the guards of the script's other processes.
        is_external: the folder may be huge and have other writers, so only files that the script names and destroys are
            backed up.
    """

    def __init__(
        self, originals: Originals, seen_as: str, began_ns: int, over: str, *, is_external: bool
    ) -> None:
        self._originals, self._began_ns, self._over = originals, began_ns, over
        self._tops = (os.path.realpath(seen_as), originals.folder)
        self._own = threading.local()
        self._is_external, self._is_over = is_external, False

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Back up the files that the operation of a Python audit event is about to change.

        The events are listed at https://docs.python.org/3/library/audit_events.html
        """
        if self._is_over:
            return
        if self._is_external and event == "open" and arguments[2] & os.O_APPEND:
            return  # restoring a copy would discard what others append in the meantime
        if event == "os.truncate" or (event == "open" and arguments[2] & os.O_ACCMODE):
            self.rewrites(arguments[0])
        elif event in _LINKED_EVENTS:
            for place, directory in _LINKED_EVENTS[event]:
                self._note(arguments[place], arguments[directory], is_rewritten=False)
        elif _may_remove(event, arguments):
            paths = removed_by_command(event, arguments) if self._is_external else [self._tops[0]]
            for path in paths:
                self._note(path, None, is_rewritten=False)

    def rewrites(self, path: Any) -> None:
        """Back up a file that is about to be opened for writing."""
        if not self._is_over:
            self._note(path, None, is_rewritten=True)

    def end(self) -> None:
        """Restore all backups, and move this process's write offsets to the ends of the restored files."""
        self._is_over = True
        with open(self._over, "ab"):
            pass
        paths = set(self._originals.put_back())
        for name in os.listdir("/proc/self/fd") if paths else ():
            with contextlib.suppress(OSError):
                is_writer = fcntl.fcntl(int(name), fcntl.F_GETFL) & os.O_ACCMODE
                if is_writer and self._within(os.readlink(f"/proc/self/fd/{name}")) in paths:
                    os.lseek(int(name), 0, os.SEEK_END)

    def _note(self, target: Any, directory: int | None, *, is_rewritten: bool) -> None:
        if getattr(self._own, "is_noting", False) or not isinstance(
            target, (str, bytes, os.PathLike)
        ):
            return
        path = os.fsdecode(target)
        if directory is not None and directory >= 0:
            path = os.path.join(f"/proc/self/fd/{directory}", path)
        # A write follows a symlink, but a removal affects the link itself.
        parent, name = (path, "") if is_rewritten else os.path.split(os.path.normpath(path))
        relative_path = self._within(os.path.normpath(os.path.join(os.path.realpath(parent), name)))
        if (
            relative_path is not None
            and "__pycache__" not in relative_path
            and not os.path.exists(self._over)
        ):
            self._own.is_noting = True
            try:  # any other error fails the script, which is better than the loss of a file
                with contextlib.suppress(FileNotFoundError):
                    self._originals.note(relative_path, self._began_ns, is_rewritten=is_rewritten)
            finally:
                self._own.is_noting = False

    def _within(self, path: str) -> str | None:
        tops = (top for top in self._tops if f"{path}/".startswith(f"{top}/"))
        return next((path[len(top) + 1 :] for top in tops), None)


def removed_by_command(event: str, arguments: tuple[Any, ...]) -> list[str]:
    """Return the paths that the ``rm`` or ``mv`` of an audit event would remove, if it runs one."""
    if not _may_remove(event, arguments):
        return []
    cwd = arguments[2] if event == "subprocess.Popen" else None
    return _operands(arguments[_COMMAND_EVENTS[event]], os.fsdecode(cwd or "."))


def _may_remove(event: str, arguments: tuple[Any, ...]) -> bool:
    place = _COMMAND_EVENTS.get(event)
    return place is not None and _REMOVES.search(str(arguments[place])) is not None


def _operands(command: Any, cwd: str) -> list[str]:
    """Return the existing paths that ``rm`` or ``mv`` would remove, given a shell line or argument list."""
    is_line = isinstance(command, (str, bytes, os.PathLike))
    words = ["-c", os.fsdecode(command)] if is_line else list(map(os.fsdecode, command))
    if "-c" in words[:-1]:
        text = os.path.expandvars(words[words.index("-c") + 1]).replace("\n", ";")
        lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        with contextlib.suppress(ValueError):  # the shell will refuse it too
            words = list(lexer)
    paths: list[str] = []
    for is_operator, group in itertools.groupby(words, lambda word: not word.strip("();<>|&")):
        program, *rest = group
        operands = [os.path.join(cwd, os.path.expanduser(word)) for word in rest if word[:1] != "-"]
        program = "" if is_operator or not operands else os.path.basename(program)
        if program == "cd":
            cwd = operands[0]
        elif program == "mv" and os.path.isdir(operands[-1]):
            replaced = [
                os.path.join(operands[-1], os.path.basename(source)) for source in operands[:-1]
            ]
            paths += [*operands[:-1], *replaced]
        elif program in ("rm", "mv"):
            paths += operands
    return [
        match for path in paths for match in ([path] if os.path.lexists(path) else glob.glob(path))
    ]


def _below(top: str) -> Iterator[str]:
    for parent, directories, files in os.walk(top):
        links = (name for name in directories if os.path.islink(os.path.join(parent, name)))
        for name in (*files, *links):
            yield os.path.relpath(os.path.join(parent, name), top)


def _put_back(original: str, target: str) -> None:
    """Restore one backup. An existing file keeps its inode, since processes may have it open or mapped."""
    os.makedirs(os.path.dirname(target), exist_ok=True)
    if os.path.islink(original) or os.path.islink(target) or not os.path.isfile(target):
        try:
            os.replace(original, target)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            with contextlib.suppress(FileNotFoundError):
                os.unlink(target)
            shutil.copy2(original, target, follow_symlinks=False)
    elif not os.path.samefile(original, target):
        with open(original, "rb") as source, open(target, "r+b") as file:
            shutil.copyfileobj(source, file)
            file.truncate()
        with contextlib.suppress(PermissionError):
            shutil.copystat(original, target)
