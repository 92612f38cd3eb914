"""Keeps a launcher's private directory usable while others delete it or fill its disk.

A deleted file lives on while a descriptor refers to it, and so does a socket or a pipe. The keeper holds a descriptor
of each, and can thus rebuild the directory anywhere from links to ``/proc/PID/fd``. The node and its workers keep their
paths and their open files, and notice nothing.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import threading
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.files import try_lock
from distroml.launcher.console import say
from distroml.launcher.private_node import directory

POLL_S: Final = 0.5
URGENT_POLL_S, URGENT_S = 0.05, 2.0
"""How often and for how long the directory is scanned after it got a new folder. Only what was seen can be restored."""
QUIET_S, MAX_QUIET_WAITS = 0.2, 10
"""How long no more entries must have gone before a deletion is undone, and how often that is awaited."""
REMEMBER_S: Final = 1.0
"""How long a missing entry is held, in case it turns out to be the first that a cleaner has deleted."""
SETTLED_NS: Final = 1_100_000_000
"""The age from which a folder's time shows each later change. Some file systems count only seconds."""
MAX_FILES: Final = 512
_PERMANENT: Final = (
    *("token", "node.log", "launcher.sock", "node/lock", "node/node.json"),
    *("node/agent.sock", "node/runs", "node/workers", "node/history"),
)
"""Entries that DistroML never removes. Most others come and go, so their absence proves nothing."""
_LOG_LOCK: Final = "node/raft/lock"
"""A file that DistroML removes only while no node has locked it."""
_SKIPPED: Final = re.compile("logs/|node/raft/reserve/[0-9]")
_HISTORY: Final = "node/history"
MAX_HISTORY_FILES: Final = 32
"""How many of the history's newest files are held. Each restart adds some, and a recovery needs none of them."""


class _Entry(NamedTuple):
    descriptor: int | None
    """None for a directory."""
    inode: int
    seen_s: float


class Keeper:
    """A thread that restores a private directory after a deletion, and moves it off a full disk."""

    def __init__(self, private: Path) -> None:
        self._home = private
        """Where the directory really is."""
        self._earlier: list[Path] = []
        """Its earlier places, which are links to it now."""
        self._entries: dict[str, _Entry] = {}
        self._changed_ns: dict[str, int] = {}
        """When each folder had last changed before the last scan, or nothing if that scan has left a doubt."""
        self._unchanged_s = 0.0
        """When all entries were last known to exist without a scan."""
        self._lock: int | None = None
        """The descriptor that marks a directory that was made here as in use."""
        self._descriptors = f"/proc/{os.getpid()}/fd/"
        self._said, self._urgent_until_s = "", 0.0
        self._mending, self._stopped = threading.Lock(), threading.Event()
        if directory.can_delete_open_files(private):
            threading.Thread(target=self._run, name="keeper", daemon=True).start()

    def mend(self) -> None:
        """Make the directory whole and writable now, as far as that is possible."""
        with self._mending:
            if self._stopped.is_set() or not self._entries:
                return
            try:
                if self._is_damaged():
                    self._await_quiet()
                    if self._is_damaged():
                        self._restore()
                if directory.is_full(self._home):
                    self._move()
            except OSError as error:
                self._say(f"{self._home} cannot be mended, so a restart may fail: {error.strerror}")

    def stop(self) -> None:
        """Stop mending, so that the directory can be removed."""
        with self._mending:
            self._stopped.set()

    def close(self) -> None:
        """Release the descriptors, after ``stop`` and once no process uses the directory."""
        self._hold({})
        self._keep_lock(None)

    def _run(self) -> None:
        while not self._stopped.is_set():
            if self._is_unchanged() and not directory.is_full(self._home):
                self._unchanged_s = time.monotonic()
            else:
                self.mend()
                with self._mending:
                    if not self._stopped.is_set():
                        self._scan(REMEMBER_S)
            now_s = time.monotonic()
            # Waking together with the node's rounds delays fewer steps.
            usual_s = POLL_S - now_s % POLL_S
            self._stopped.wait(URGENT_POLL_S if now_s < self._urgent_until_s else usual_s)

    def _is_unchanged(self) -> bool:
        """Return whether no entry has come or gone since the last scan, which is much cheaper than another."""
        try:
            is_same = all(os.lstat(path).st_ctime_ns == ns for path, ns in self._changed_ns.items())
        except OSError:
            return False
        return is_same and bool(self._changed_ns) and not self._earlier

    # --- what there is -----------------------------------------------------------------------------------------

    def _scan(self, remember_s: float) -> None:
        """Hold the entries that are new, and release those that have been missing for ``remember_s``."""
        now_s, room = time.monotonic(), MAX_FILES
        found: dict[str, _Entry] = {}
        changed_ns: dict[str, int] = {}
        settled_ns = time.time_ns() - SETTLED_NS
        for name, entry in self._walk(changed_ns):
            if name.startswith(f"{_HISTORY}/"):  # these come last
                room = min(room, MAX_HISTORY_FILES)
            with contextlib.suppress(OSError, ValueError):  # it is gone, or a link of another kind
                if entry.is_dir(follow_symlinks=False):
                    found[name] = _Entry(None, 0, now_s)
                    if name not in self._entries:
                        self._urgent_until_s = now_s + URGENT_S
                elif room > 0 or entry.is_symlink():  # a link must not outlive its descriptor
                    found[name] = _Entry(self._descriptor_of(name, entry), entry.inode(), now_s)
                    room -= 1
        keeps_all = self._is_damaged()
        missing = {
            name: entry
            for name, entry in self._entries.items()
            if name not in found
            and (keeps_all or now_s - max(entry.seen_s, self._unchanged_s) < remember_s)
        }
        self._hold(missing | found)
        is_sure = not missing and max(changed_ns.values(), default=0) < settled_ns
        self._changed_ns = changed_ns if is_sure else {}

    def _walk(
        self, changed_ns: dict[str, int] | None = None
    ) -> Iterator[tuple[str, os.DirEntry[str]]]:
        """Yield all entries, and note in ``changed_ns`` when each folder had changed before it was listed."""
        folders = deque([""])
        while folders:
            if (folder := folders.popleft()) == _HISTORY and folders:
                folders.append(folder)
                continue
            path = os.path.join(self._home, folder)
            with contextlib.suppress(OSError), os.scandir(path) as entries:
                if changed_ns is not None:
                    changed_ns[path] = os.lstat(path).st_ctime_ns
                is_history = folder.startswith(_HISTORY)
                for entry in sorted(entries, key=_age) if is_history else entries:
                    name = os.path.join(folder, entry.name)
                    if not _SKIPPED.match(name):
                        yield name, entry
                        if entry.is_dir(follow_symlinks=False):
                            folders.append(name)

    def _descriptor_of(self, name: str, entry: os.DirEntry[str]) -> int:
        if entry.is_symlink():  # a restored file, which its owner may have renamed
            return int(os.readlink(entry).removeprefix(self._descriptors))
        known = self._entries.get(name)
        if known and known.descriptor is not None and known.inode == entry.inode():
            return known.descriptor
        return os.open(entry, os.O_PATH | os.O_NOFOLLOW)

    def _hold(self, entries: dict[str, _Entry]) -> None:
        before, self._entries = self._entries, entries
        kept = {entry.descriptor for entry in entries.values()}
        for descriptor in {entry.descriptor for entry in before.values()} - kept:
            if descriptor is not None:
                os.close(descriptor)

    def _is_damaged(self) -> bool:
        def is_missing(name: str) -> bool:
            return name in self._entries and not os.path.lexists(self._home / name)

        if any(map(is_missing, _PERMANENT)) or not all(map(os.path.islink, self._earlier)):
            return True
        if not is_missing(_LOG_LOCK):
            return False
        with contextlib.suppress(OSError), open(self._link_to(_LOG_LOCK), "rb") as lock:
            return not try_lock(lock.fileno())
        return False

    def _link_to(self, name: str) -> str:
        return f"{self._descriptors}{self._entries[name].descriptor}"

    # --- mending -----------------------------------------------------------------------------------------------

    def _await_quiet(self) -> None:
        """Let a running ``rm -r`` finish, which would fail on a folder that fills again."""
        for _ in range(MAX_QUIET_WAITS):
            before = {name for name, _ in self._walk()}
            time.sleep(QUIET_S)
            if before <= {name for name, _ in self._walk()}:
                return

    def _restore(self) -> None:
        if (lock := directory.make_again(self._home)) is not None:
            self._keep_lock(lock)
        self._fill(self._home)
        self._link_earlier_places()
        self._say(f"files in {self._home} were deleted, and are restored")

    def _move(self) -> None:
        old = self._home
        if directory.is_full(Path(directory.choose_parent(str(old.parent)))):
            self._say(f"the disk of {old} is full, so a restart waits until it has room again")
            return
        home, lock = directory.make(str(old.parent))
        try:
            self._scan(0.0)
            self._fill(home)
        except OSError:
            shutil.rmtree(home, ignore_errors=True)
            os.close(lock)
            raise
        self._keep_lock(lock)
        self._home = home
        self._earlier.append(old)
        self._link_earlier_places()
        self._say(f"the disk of {old} is full, so the launcher's files have moved to {home}")

    def _fill(self, home: Path) -> None:
        """Create the entries that ``home`` lacks."""
        for name in sorted(self._entries):
            with contextlib.suppress(FileExistsError, FileNotFoundError):
                if self._entries[name].descriptor is None:
                    (home / name).mkdir(0o700)
                else:
                    (home / name).symlink_to(self._link_to(name))

    def _link_earlier_places(self) -> None:
        for place, following in zip(self._earlier, [*self._earlier[1:], self._home], strict=False):
            if not place.is_symlink():
                directory.replace_by_link(place, following)

    def _keep_lock(self, lock: int | None) -> None:
        before, self._lock = self._lock, lock
        if before is not None:
            os.close(before)

    def _say(self, text: str) -> None:
        if text != self._said:
            self._said = text
            say(text)


def _age(entry: os.DirEntry[str]) -> int:
    """Return a key that sorts the most recently written entries first."""
    try:
        return -entry.stat().st_mtime_ns
    except OSError:
        return 0
