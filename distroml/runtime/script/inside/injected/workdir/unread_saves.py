"""Keeps the saves of earlier starts before a script that ``distroml-run`` has restarted destroys them.

Most scripts load their save only when an option says so. Restarted without it, they begin at step 0 and write over their own work. A
script has resumed if it reads, before its first step, a save that was written since the run's first step. Where nobody knows when that
was, as on a spare of a lone host or without torch, it has resumed from what it reads, and anything newer is kept.

Reading errs towards "has not resumed", which costs a hard link and a message.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import threading
import time

from .. import callers, line
from ..hooks.table import SET_ASIDE
from . import events, save_files, set_aside
from .save_files import unfollowed
from .set_aside import SetAside
from .undo.versions import scratch_beside

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

    from .events import Event
    from .set_aside import Progress

SAME_CLOCK_NS = 50_000_000
"""The difference up to which a file system's clock counts as this host's."""
MAX_EXAMINED_READS = 1000
"""The reads after which a process is taken for a data loader, and only files named like saves are examined."""
MAX_SHOWN_CHARACTERS = 300
_HAS_STEPPED = "stepped"


class UnreadSaves:
    """The guard of one process of a restarted script.

    Args:
        directory: the program directory.
        orders: the fields of ``workspace.external.history.RestartOrders``.
        advise: returns a sentence on how to resume from a save.
    """

    def __init__(
        self,
        directory: str,
        folder: str,
        orders: dict[str, Any],
        pipe: line.Line,
        advise: Callable[[str], str],
    ) -> None:
        self._folder, self._orders, self._line, self._advise = folder, orders, pipe, advise
        self._directory = directory
        self._files = save_files.SaveFiles(folder, os.path.realpath(os.environ[line.LAUNCHER]))
        self._shared = os.path.abspath(os.path.join(directory, line.READS))
        """Where the processes of this host tell each other what they have read."""
        self._before_ns: int = orders["began_ns"]
        """The time before which a save was written by an earlier start."""
        self._reads: dict[str, tuple[int, str]] = {}
        """The time and path of the newest save that this process has read, by ``_weight``."""
        self._offsets_ns: dict[int, int] = {}
        self._lock = threading.RLock()
        self._has_resumed = self._continues = self._is_from_memory = self._has_warned = False
        self._steps = self._writes = self._examined = 0
        self._is_past_setup = False
        self._noted_steps: dict[str, int] = {}
        """The step that each place's record last got, since all ranks of a large save would queue for its lock."""
        self._early: list[tuple[SetAside, list[str]]] = []
        """What was kept before the first step, when the script could still resume."""
        self._removed = ""
        """The directory that the script last began to delete."""
        self._reading: events.Subscription | None = None
        self.is_paused = False
        os.register_at_fork(after_in_child=self._forked)

    def install(self) -> None:
        changes = set(events.CHANGES) - {events.LINK, events.MKDIR, events.RMDIR}
        events.subscribe(SET_ASIDE, changes, self._changes, steers=True)
        self._reading = events.subscribe(
            SET_ASIDE, (events.READ, events.LOAD), lambda event: self._note_read(event.path)
        )

    def _changes(self, event: Event) -> str | None:
        """Keep what an operation is about to destroy. If that is impossible, refuse it, which is better than the loss of a save."""
        kind, flags = event.kind, event.flags
        is_plain_write = kind == events.WRITE and not event.is_save
        if is_plain_write and not self._may_be_part_of_a_save(event.path):
            return events.SKIP_ALIKE
        try:
            if kind in (events.WRITE, events.SAVE) and event.path:
                if flags & os.O_RDWR and not flags & os.O_TRUNC:
                    self._note_read(event.path)
                if flags & os.O_TRUNC or (
                    flags & os.O_ACCMODE and not flags & (os.O_APPEND | os.O_EXCL)
                ):
                    self._rewrites(event, is_emptied=bool(flags & os.O_TRUNC))
            elif kind == events.TRUNCATE:
                self._rewrites(event, is_emptied=event.length == 0)
            elif kind in (events.REMOVE, events.RENAME):
                self.removes(event.path)
            elif kind == events.REMOVE_TREE:
                self._removed = unfollowed(event.path)
            elif kind == events.COMMAND:
                for top in save_files.removed_by(event):
                    self._removed = unfollowed(top)
                    for path in self._files.files_in(self._removed):
                        self.removes(path)
        except OSError as error:
            event.error = error
        return None

    def _may_be_part_of_a_save(self, path: str) -> bool:
        """Return whether a path is not that of a log, a picture or the like, unless it is in a checkpoint. It costs no I/O."""
        name = self._files.name_of(path)
        return save_files.may_be_data(name) or bool(save_files.names.checkpoint_of(name))

    def _note_read(self, path: str) -> None:
        if self._is_past_setup or not path or not self._files.may_be_save(path):
            return
        self._examined += 1
        is_loader = self._examined > MAX_EXAMINED_READS
        if (is_loader and not self._files.is_named_like_one(path)) or self._has_stepped():
            return
        with self._busy():
            path = os.path.realpath(path)  # "latest" is often a link
            status = save_files.status_of(path)
            if status is None or status.st_mtime_ns <= self._reads.get("large", (0,))[0]:
                return
            weight = self._weight(path, status)
            is_newer = weight and status.st_mtime_ns > self._reads.get(weight, (0,))[0]
            if not is_newer or callers.is_importing() or not self._is_old(path, status):
                return
            self._reads[weight] = status.st_mtime_ns, path
            self._share(str(os.getpid()), self._reads)

    def _rewrites(self, event: Event, *, is_emptied: bool) -> None:
        """Keep a file whose contents are about to change."""
        if self.is_paused:
            return
        with self._busy():
            path, is_save = event.real, event.is_save and is_emptied
            if os.path.lexists(path) and not os.access(path, os.W_OK):
                return  # the script cannot change it either
            if old := self._keep(path, is_save=is_save):
                places = {*set_aside.places(path, self._folder, self._removed), self._folder}
                set_aside.detach(path, old, places, is_emptied=is_emptied)

    def resumes_from_memory(self) -> None:
        """Guard only what the run had left behind when it last started over, since memory continues that start."""
        self._is_from_memory, self._before_ns = True, self._orders["started_over_ns"]
        self.is_paused = False
        if not self._before_ns:
            self._withdraw()

    def stepped(self) -> None:
        """Count a training step. The first one ends the time in which the script can resume."""
        self._steps += 1
        if self._steps > 1:
            return
        self._is_past_setup = True
        if self._reading is not None:
            self._reading.cancel()
        with self._busy():
            self._share(_HAS_STEPPED, {})
            if not self._is_from_memory and self._orders["trained_ns"]:
                reads = self._all_reads().get("large")
                has_resumed = reads is not None and self._is_of_this_run(*reads)
                self._line.tell("StartsOver", self._before_ns, not has_resumed)
                if has_resumed:
                    self._withdraw()
            if self._early:
                self._early.clear()
                self._line.tell("NoticeIsDue", True)

    def removes(self, path: str) -> None:
        """Keep the file at ``path``, which is about to lose that name."""
        if path and not self.is_paused:
            with self._busy():
                self._keep(unfollowed(path), is_save=False)

    def _keep(self, path: str, *, is_save: bool) -> os.stat_result | None:
        """Keep ``path`` and return its status, if it is a save that the script has not resumed from.

        Raises:
            OSError: it cannot be kept. That fails the script's operation, which is better than the loss of the save.
        """
        if not self._files.may_be_save(path) or line.is_left_running(self._directory):
            return None
        old = save_files.status_of(path)
        weight = self._weight(path, old) if old else ""
        if not (is_save or weight or self._files.is_named_like_one(path)):
            return None
        if old and not self._is_unread(path, old, weight):
            old = None
        try:
            places = set_aside.places(path, self._folder, self._removed)
        except OSError:
            return None  # there is no such directory, as the script is about to find out
        if old:
            self._put_aside(path, old, places)
        self._writes += 1
        for place in {*places, self._folder}:
            is_news = not self._steps or self._noted_steps.get(place) != self._steps
            if is_news and self._aside(place, path).note(self._progress(path)):
                self._noted_steps[place] = self._steps
        return old

    def _is_unread(self, path: str, old: os.stat_result, weight: str) -> bool:
        if self._has_resumed or not self._is_old(path, old) or save_files.is_truncated(path, old):
            return False
        reads = {} if self._is_from_memory else self._all_reads()
        # A small note, such as the best score so far, does not resume a model.
        read = reads.get("large") if weight == "large" else max(reads.values(), default=None)
        if self._orders["trained_ns"]:
            has_resumed = read is not None and self._is_of_this_run(*read)
            return self._is_of_this_run(old.st_mtime_ns, path) and not has_resumed
        if read is not None and self._files.checkpoint_of(read[1]) == self._files.checkpoint_of(
            path
        ):
            self._has_resumed = weight == "large" or "large" not in reads
            return False
        return read is None or old.st_mtime_ns > read[0]

    def _put_aside(self, path: str, old: os.stat_result, places: list[str]) -> None:
        checkpoint = self._files.checkpoint_of(path)
        problem = OSError(f"no directory for {save_files.SET_ASIDE} is writable")
        for place, may_copy in (*((place, False) for place in places), (self._folder, True)):
            aside = self._aside(place, path)
            try:
                added = aside.keep(path, old, self._others(checkpoint, path), may_copy=may_copy)
            except OSError as error:
                problem = error
                continue
            if added:
                self._announce(aside, checkpoint, added)
            return
        reason = problem.strerror or str(problem)
        text = f"{self._shown(path)} is a save that the restarted script has not read, and it cannot be kept ({reason})"
        if not self._has_warned:
            self._has_warned = True
            advice = self._advise(self._shown(checkpoint))
            self._line.tell("Notice", f"{text}, so the script may not change it. {advice}", True)
        raise OSError(problem.errno, f"distroml-run: {text}")

    def _others(self, checkpoint: str, path: str) -> Iterator[str]:
        """Yield the rest of a checkpoint, so that it is kept whole even if only a part is ever overwritten."""
        for other in self._files.files_in(checkpoint):
            status = save_files.status_of(other)
            if other != path and status and self._is_old(other, status):
                yield other

    def _announce(self, aside: SetAside, checkpoint: str, added: list[str]) -> None:
        is_early = bool(self._orders["trained_ns"]) and not (
            self._has_stepped() or self._is_from_memory
        )
        if is_early:
            self._early.append((aside, added))
        folder = aside.folder_of(added[0])
        if aside.is_first_to_announce(folder):
            save = self._shown(checkpoint)
            text = (
                f"the restarted script has read none of its saves, and is replacing {save}. "
                f"What it replaces or deletes is kept in {folder[-MAX_SHOWN_CHARACTERS:]}. {self._advise(save)}"
            )
            if not set_aside.has_room_to_replace(added):
                text += " The disk has no room for a second copy, so the script's save may fail."
            self._line.tell("Notice", text, not is_early)

    def _withdraw(self) -> None:
        """Let go of what the script replaced before it resumed, such as a cache that each start writes anew."""
        early, self._early = self._early, []
        with self._busy():
            for aside, added in early:
                aside.discard(added)
        if early:
            self._line.tell("NoticeIsDue", False)

    def _progress(self, path: str) -> Progress:
        if not self._continues:
            reads = self._all_reads().values()
            if self._orders["trained_ns"]:
                self._continues = any(self._is_of_this_run(*read) for read in reads)
            else:
                series = _series(self._files.checkpoint_of(path))
                self._continues = any(
                    _series(self._files.checkpoint_of(read)) == series for _, read in reads
                )
        return None if self._continues or self._is_from_memory else [self._steps, self._writes]

    def _weight(self, path: str, status: os.stat_result) -> str:
        """Return "large" for a file that may hold a model, "small" for another part of a save, and else ""."""
        if save_files.is_binary_state(path):
            return "large"
        if not self._files.is_named_like_one(path):
            return ""
        return "large" if status.st_size >= save_files.LARGE_BYTES else "small"

    def _is_old(self, path: str, status: os.stat_result) -> bool:
        return status.st_mtime_ns < self._before_ns + self._offset_ns(path)

    def _is_of_this_run(self, modified_ns: int, path: str) -> bool:
        return bool(modified_ns >= self._orders["trained_ns"] + self._offset_ns(path))

    def _offset_ns(self, path: str) -> int:
        """Return by how much the clock of a file's server is ahead of this host's, or 0 if that cannot be measured."""
        try:
            device = os.stat(os.path.dirname(path)).st_dev
        except OSError:
            return 0
        if device not in self._offsets_ns:
            self._offsets_ns[device] = 0
            probe, before_ns = scratch_beside(path), time.time_ns()
            with contextlib.suppress(OSError), open(probe, "xb") as file:
                os.unlink(probe)
                file_ns = os.fstat(file.fileno()).st_mtime_ns
                if not before_ns - SAME_CLOCK_NS <= file_ns <= time.time_ns() + SAME_CLOCK_NS:
                    self._offsets_ns[device] = file_ns - before_ns
        return self._offsets_ns[device]

    def _aside(self, place: str, path: str) -> SetAside:
        began_ns = self._orders["began_ns"] + self._offset_ns(path)
        return SetAside(place, self._orders["run"], self._orders["start"], began_ns)

    def _all_reads(self) -> dict[str, tuple[int, str]]:
        """Return the newest reads of this host's processes. One may load a checkpoint, and another write the next."""
        reads = dict(self._reads)
        with contextlib.suppress(OSError):
            for name in os.listdir(self._shared):
                with contextlib.suppress(OSError, ValueError), open(
                    os.path.join(self._shared, name)
                ) as file:
                    for weight, (modified_ns, path) in json.load(file).items():
                        reads[weight] = max(reads.get(weight, (0, "")), (modified_ns, path))
        return reads

    def _has_stepped(self) -> bool:
        """Return whether any process of this host has made a step. A helper process never makes one itself."""
        if not self._is_past_setup:
            self._is_past_setup = os.path.exists(os.path.join(self._shared, _HAS_STEPPED))
        return self._is_past_setup

    def _share(self, name: str, reads: dict[str, tuple[int, str]]) -> None:
        with contextlib.suppress(OSError), open(os.path.join(self._shared, name), "w") as file:
            json.dump(reads, file)

    def _shown(self, path: str) -> str:
        return self._files.shown(path)[-MAX_SHOWN_CHARACTERS:]

    def _forked(self) -> None:
        self._lock = threading.RLock()

    @contextlib.contextmanager
    def _busy(self) -> Iterator[None]:
        with self._lock, callers.Unseen():
            yield


def _series(path: str) -> str:
    return re.sub(r"\d+", "", path)
