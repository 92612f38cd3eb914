"""An audit hook that writes each change of a script's files into the undo log, before the script makes it. It never fails the script."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import sys
import threading
import time

from ... import callers, line
from ...in_place.originals import MAX_COPIED_BYTES, removed_by_command
from .. import open_files, save_files, set_aside
from ..save_files import absolute, unfollowed
from . import hiding, segments
from .outputs import Outputs, is_flag, is_named_like_a_log
from .segments import SETUP, Change, Run, Segment
from .tallies import Tally, key_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ...hooks.imports import Imports

MAX_CHANGES = 10_000
"""The changes per process and interval, beyond which none is recorded."""
MAX_REMEMBERED = 256
ROOM_FACTOR = 4
"""How many times the size of its old versions a process leaves free. The script may be deleting them to make room."""
_EVENTS = {
    *("open", "os.truncate", "os.remove", "os.rename", "os.mkdir", "os.rmdir", "os.link"),
    *("os.symlink", "os.listdir", "os.scandir", "shutil.rmtree", "os.system", "subprocess.Popen"),
}
"""The audit events, which are listed at https://docs.python.org/3/library/audit_events.html"""


class Recorder:
    """One process's writer of the undo log.

    Args:
        directory: the program directory.
        folder: the working directory as the script sees it.
    """

    def __init__(self, directory: str, folder: str, generation: int, *, is_external: bool) -> None:
        self.run, self.generation = Run(os.path.join(directory, "..", "..")), generation
        self.folder, self.is_external = os.path.realpath(folder), is_external
        launcher = [os.environ[line.LAUNCHER]] if line.LAUNCHER in os.environ else []
        runs, run = os.path.split(self.run.directory)
        private = [self.run.directory, os.path.join(runs, "..", "workers", run), *launcher]
        self.outputs = Outputs(self.folder, [*map(os.path.realpath, private)])
        self.tally = Tally(self.run.own, generation, self.run.node)
        self.interval: int | None = None
        """The number of this process's last snapshot, or ``SETUP``, or None while nothing is recorded."""
        self.step = -1
        self.roots: list[str] = []
        self.made: dict[str, None] = {}
        """The paths that the setup of a restart has made."""
        self.removed: dict[str, None] = {}
        """The first files that training has removed. A restart's setup may make them again."""
        self.before_taking: Callable[[str], object] = lambda path: None
        """A callback for a save that is about to move into a segment."""
        self._held_bytes: dict[Segment, int] = {}
        self._copied: set[str] = set()
        self._first_sizes: dict[str, int] = {}
        self._has_linked = False
        self._count, self._tree = 0, ""
        self._pid, self._rank = os.getpid(), int(os.environ.get("RANK", "0"))
        self._lock, self.unseen = threading.RLock(), callers.Unseen
        claims = os.path.normpath(os.path.join(directory, line.LOG_CLAIMS))
        self.opened = open_files.current or open_files.OpenFiles(lambda: folder, claims)

    def install(self, imports: Imports) -> None:
        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _EVENTS and (self.interval is not None or self.opened.moved):
                self._guarded(self._on_event, event, arguments)

        if open_files.current is None:
            self.opened.install()
            imports.after("gzip", self.opened.watch_gzip)
        self.opened.after_append = self._count_appends
        hiding.install(self.run.name)
        sys.addaudithook(on_event)  # permanent, and a bound method would cost twice as much

    def writes(self, given: Any) -> None:
        """Record that native code is about to write the file at the path ``given``."""
        self._guarded(self._on_event, "open", (given, None, os.O_WRONLY | os.O_TRUNC))

    def adopt(self, file: Any, path: str) -> None:
        """Count the appends to a file that was opened unseen, as by the call at which a standby process waited."""
        with contextlib.suppress(Exception):
            if path in self._first_sizes and key_of(path) not in self.tally.counts:
                self.tally.add(key_of(path), os.path.getsize(path) - self._first_sizes[path])
        self._count_appends(file, path)

    def begin_setup(self) -> None:
        """Record what a restarted script does before it loads its snapshot."""
        self.begin_interval(SETUP)

    def outlive(self, generation: int) -> None:
        """Go on in a later generation, as a restarted process would. The old segments stay for its rollback."""
        with self._lock:
            self.generation, self._held_bytes, self._first_sizes = generation, {}, {}
            self.begin_setup()

    def begin_interval(self, interval: int | None) -> None:
        with self._lock:
            self.interval, self._count = interval, 0
            self._copied.clear()

    def discard_before(self, interval: int) -> None:
        """Free this process's segments that no snapshot needs any more."""
        with self._lock, self.unseen():
            for segment in [old for old in self._held_bytes if old.interval < interval]:
                del self._held_bytes[segment]
                segment.discard()

    def seal(self) -> None:
        """Note that the snapshot which began the present interval has been taken."""
        with self._lock, self.unseen():
            for segment in self._held_bytes:
                if segment.interval != self.interval:
                    segment.seal()

    def remove_links(self) -> None:
        if self._has_linked:
            self._guarded(self.run.remove_links)

    def _guarded(self, handle: Callable[..., None], *arguments: Any) -> None:
        if not callers.is_unseen() and os.getpid() == self._pid:
            with contextlib.suppress(Exception), self.unseen():
                handle(*arguments)

    def _count_appends(self, file: Any, path: str) -> None:
        with contextlib.suppress(Exception):
            if self.outputs.may_be_log(path):
                self.tally.watch(file, path)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self.opened.moved and event not in ("os.system", "subprocess.Popen"):
            self._link_moved(arguments[1 if event in ("os.link", "os.symlink") else 0])
        is_reading = event == "open" and not arguments[2] & os.O_ACCMODE
        if self.interval is None or is_reading or event in ("os.listdir", "os.scandir"):
            return
        with self._lock:
            if event == "open":
                self._opens(*arguments)
            elif event == "os.truncate" and (path := absolute(arguments[0])):
                self._rewrites(os.path.realpath(path), is_emptied=arguments[1] == 0)
            elif event == "os.remove":
                self._removes(unfollowed(absolute(*arguments)))
            elif event == "os.rename":
                self._renames(*(unfollowed(absolute(*arguments[at::2])) for at in (0, 1)))
            elif event == "os.mkdir":
                self._makes(unfollowed(absolute(arguments[0], arguments[2])))
            elif event in ("os.link", "os.symlink"):
                self._makes(unfollowed(absolute(arguments[1], arguments[-1])))
            elif event == "os.rmdir":
                self._removes_directory(unfollowed(absolute(*arguments)))
            elif event == "shutil.rmtree":
                self._tree = unfollowed(absolute(*arguments))
                self._make_way(self._tree)
            elif event != "os.truncate":
                for top in removed_by_command(event, arguments):
                    self._removes_tree(unfollowed(absolute(top)))

    def _link_moved(self, given: Any) -> None:
        """Let a path in a removed folder lead to the first one. Some object has kept it, beyond the reach of the snapshot."""
        path = self.opened.in_moved(absolute(given))
        for new, old in self.opened.moved.items() if path else ():
            if set_aside.is_within(path, new) and os.path.isdir(old) and not os.path.lexists(new):
                self._has_linked = True
                self.run.link(new, old)

    def _opens(self, given: Any, mode: str | None, flags: int) -> None:
        if not (path := absolute(given)):
            return
        path = os.path.realpath(path)
        if flags & os.O_TRUNC or not flags & os.O_APPEND:
            self._makes(path)
            if flags & os.O_TRUNC:
                # The script may map what it opens for reading too, so that must keep its inode.
                may_be_mapped = self.interval == SETUP and flags & os.O_RDWR
                self._rewrites(path, is_emptied=not may_be_mapped)
            return
        # Only ``open`` makes logs. A standby process was released within a call of the plain one.
        is_log = path in self.opened.appended or (mode is not None and self.interval == SETUP)
        if is_log and self._is_followed(path):
            self._appends(path)

    def _appends(self, path: str) -> None:
        """Record where a log ends before this process first appends to it. Later snapshots record that themselves."""
        is_new = not os.path.lexists(path)
        if is_new and self.interval == SETUP:
            self._makes(path)
        elif is_named_like_a_log(path) and (is_new or path not in self._first_sizes):
            self._add(segments.APPENDED, path, number=-1 if is_new else os.path.getsize(path))
        if len(self._first_sizes) < MAX_CHANGES:
            self._first_sizes.setdefault(path, 0 if is_new else os.path.getsize(path))

    def _makes(self, path: str) -> None:
        if not os.path.lexists(path) and self._is_followed(path):
            self._add(segments.MADE, path)
            if self.interval == SETUP:
                self.made[path] = None

    def _rewrites(self, path: str, *, is_emptied: bool) -> None:
        status = self._status(path)
        if status is None or not stat.S_ISREG(status.st_mode) or not os.access(path, os.W_OK):
            return
        # A log keeps its inode, which others may have open. So does a file with several names.
        is_large = status.st_size > MAX_COPIED_BYTES
        if is_emptied and status.st_nlink == 1 and (is_large or save_files.is_binary_state(path)):
            if target := self._target(path, status):
                self._add(segments.HELD, path, target, status.st_ino)
                self.before_taking(path)
                os.rename(path, target)
                set_aside.create_like(path, status)
        elif path not in self._copied and status.st_size:
            self._copy(path, status)

    def _removes(self, path: str) -> None:
        status = self._status(path)
        if status is None or stat.S_ISDIR(status.st_mode):
            return
        if self.interval != SETUP and len(self.removed) < MAX_REMEMBERED:
            self.removed[path] = None
        if target := self._target(path, status):
            try:
                os.link(path, target, follow_symlinks=False)
            except OSError:  # another mount, or no hard links
                self._copy(path, status)
            else:
                self._add(segments.HELD, path, target, status.st_ino)

    def _make_way(self, top: str) -> None:
        """Give up the roots in a directory that the script removes or renames."""
        for root in self.run.roots():
            if set_aside.is_within(root, top):
                shutil.rmtree(root, ignore_errors=True)

    def _removes_directory(self, path: str) -> None:
        self._tree = self._tree if set_aside.is_within(path, self._tree) else path
        if os.path.lexists(os.path.join(path, self.run.name)):
            self._make_way(path)
        if os.path.isdir(path) and self._is_followed(path):
            self._add(segments.REMOVED_DIRECTORY, path)

    def _removes_tree(self, top: str) -> None:
        self._tree = top
        self._removes(top)
        for parent, _, names in () if os.path.islink(top) else os.walk(top):
            if not self._is_followed(parent):
                break
            self._removes_directory(parent)
            for name in names:
                self._removes(os.path.join(parent, name))

    def _renames(self, source: str, target: str) -> None:
        status = os.lstat(source)
        if source == target or not self._is_followed(target):
            return
        if stat.S_ISDIR(status.st_mode):
            self._tree = source
            self._make_way(source)
        self._removes(target)
        is_note = not is_flag(target, status, is_new=not os.path.lexists(target))
        if source in self.made or not self.outputs.includes(source):
            self._makes(target)
            for inner in [path for path in self.made if path.startswith(source + os.sep)]:
                self._makes(target + inner[len(source) :])
        elif is_note or not is_flag(source, status, is_new=False):
            self._add(segments.RENAMED, source, target, status.st_ino)

    def _copy(self, path: str, status: os.stat_result) -> None:
        if status.st_size <= MAX_COPIED_BYTES and (target := self._target(path, status)):
            shutil.copy2(path, target, follow_symlinks=False)
            # Dated after the copy, so the earliest of several ranks' copies precedes all their writes.
            self._add(segments.COPIED, path, target)
            self._copied.add(path)

    def _is_followed(self, path: str) -> bool:
        is_output = bool(path) and self._count < MAX_CHANGES and self.outputs.includes(path)
        return is_output and not callers.is_importing()

    def _status(self, path: str) -> os.stat_result | None:
        """Return the status of an output whose present version is worth keeping, or None."""
        if not os.path.lexists(path) or path in self.made or not self._is_followed(path):
            return None
        status = os.lstat(path)
        return None if is_flag(path, status, is_new=False) else status

    def _target(self, path: str, status: os.stat_result) -> str:
        """Return a name in the present segment for the old version of a file, or "" if the disk is too full."""
        segment = self._segment(path)
        needed_bytes = ROOM_FACTOR * (sum(self._held_bytes.values()) + status.st_size)
        if shutil.disk_usage(segment.path).free < needed_bytes:
            return ""
        self._held_bytes[segment] += status.st_size
        return os.path.join(segment.path, str(time.time_ns()))

    def _add(self, kind: int, path: str, other: str = "", number: int = 0) -> None:
        self._count += 1
        in_background = self.interval != SETUP and not self.opened.is_main_thread()
        other = other if kind == segments.RENAMED else os.path.basename(other)
        self._segment(path).add(
            Change(time.time_ns(), kind, path, other, number, self.step, in_background)
        )

    def _segment(self, path: str) -> Segment:
        """Return the present segment on the file system of ``path``, and create it if it is new."""
        assert self.interval is not None
        if self.outputs.is_inside(path) and not self.is_external:
            place = self.run.own
        else:
            while not os.path.isdir(os.path.dirname(path)):
                path = os.path.dirname(path)
            places = set_aside.places(path, self.folder, self._tree)
            place = next(place for place in places if self.is_external or place != self.folder)
        root = os.path.join(place, self.run.name)
        segment = Segment(
            root, self.generation, self.interval, self.run.node, self._rank, self._pid
        )
        if root not in self.roots:
            self.run.add_root(root)
            self.roots.append(root)
        if segment not in self._held_bytes or not os.path.isdir(segment.path):
            segment.create()
            self._held_bytes[segment] = 0
        return segment
