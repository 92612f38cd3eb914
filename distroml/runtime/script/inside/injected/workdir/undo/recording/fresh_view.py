"""The policy that hides a run's own files from a restart's setup, so that a script which refuses to overwrite them goes on.

Nothing moves. Python's lookups and listings leave a path out until some rank makes it again. A file that is made again gives
way through the undo log, and comes back with the snapshot. A folder with an entry of someone else's is never hidden.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat

from .... import callers
from ....hooks.table import UNDO
from ....standby.patches import Patches
from ... import events
from ...events.decoding import absolute
from ...save_files import unfollowed
from ..segments import FAILED
from . import creations
from .changes import MAKING, tree_of
from .hidden_paths import HiddenPaths
from .hiding import Entries

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ...events import Event
    from ..recorder import Recorder


class FreshView:
    """One process's view, from its construction until ``end``."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder, self._patches = recorder, Patches(UNDO)
        self.generation = recorder.generation
        with callers.Unseen():
            self._hidden = HiddenPaths(recorder)
        self._patches.steer(os, ("stat", "lstat"), self._stat)
        self._patches.steer(os, ("access",), self._access)
        self._patches.steer(os, ("listdir", "scandir"), self._list)
        self._subscription = events.subscribe(
            UNDO, creations.KINDS, self._on_event, steers=True, is_first=True
        )

    def end(self) -> None:
        if self._subscription.is_active:
            self._subscription.cancel()
            self._patches.remove()

    def _stat(self, call: Callable[..., Any], /, path: Any, **named: Any) -> Any:
        status = call(path, **named)
        if self._hides(path, named.get("dir_fd")):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))
        return status

    def _access(self, call: Callable[..., Any], /, path: Any, mode: int, **named: Any) -> Any:
        return call(path, mode, **named) and not self._hides(path, named.get("dir_fd"))

    def _list(self, call: Callable[..., Any], /, path: Any = None) -> Any:
        found = call(path)
        if not self._applies():
            return found
        with callers.Unseen():
            given = f"/proc/self/fd/{path}" if type(path) is int else os.fsdecode(path or os.curdir)
            is_hidden = self._hidden.among_entries(os.path.realpath(given))

        def is_shown(entry: Any) -> bool:
            with callers.Unseen():
                return not UNDO.safely(is_hidden, os.fsdecode(getattr(entry, "name", entry)))

        shown = filter(is_shown, found)
        return list(shown) if isinstance(found, list) else Entries(shown, found.close)

    def _applies(self) -> bool:
        return self._subscription.is_active and not callers.is_own_work()

    def _hides(self, given: Any, directory: int | None) -> bool:
        if not (self._applies() and (path := absolute(given, directory))):
            return False
        with callers.Unseen():
            return bool(UNDO.safely(self._hidden.includes, unfollowed(path)))

    def _on_event(self, event: Event) -> None:
        if not event.path:
            return
        recorder = self._recorder
        with callers.Unseen():
            if not self._hidden.includes(path := creations.path_of(event)):
                return
            try:
                with recorder.log.lock, open(
                    os.path.join(recorder.run.directory, "hiding.lock"), "ab"
                ) as lock:
                    with contextlib.suppress(OSError):  # some file systems have no locks
                        fcntl.flock(lock, fcntl.LOCK_EX)
                    # Another rank may have been faster. What is about to be taken away is examined anew.
                    if self._hidden.includes(path, trusts_surveys=event.kind == events.MKDIR):
                        self._make_way(event, path)
            except OSError as error:  # a failed call is better than the loss of the file
                event.error = error

    def _make_way(self, event: Event, path: str) -> None:
        """Let a call make a path at which something is hidden."""
        if event.kind == events.MKDIR:
            event.is_void = os.path.isdir(path)
        elif event.kind == events.RENAME or event.kind == events.LINK or event.flags & MAKING:
            for inner in sorted(tree_of(path), reverse=True):
                self._take_away(path + inner)
        self._recorder.creations.add([(creations.MADE, path, 0, 0)])

    def _take_away(self, path: str) -> None:
        """Remove a file or an empty folder. A file that the undo log does not hold is set aside."""
        recorder, is_folder = self._recorder, stat.S_ISDIR(os.lstat(path).st_mode)
        removal = events.Event(events.RMDIR if is_folder else events.REMOVE, path, path)
        operation = recorder.changes.record(removal)
        held = operation and os.path.join(operation.segment.path, operation.changes[0].held)
        try:
            if not (is_folder or (held and os.path.isfile(held))):
                recorder.aside.keep(path, path)
            (os.rmdir if is_folder else os.unlink)(path)
        except OSError:
            if operation is not None:
                operation.report(FAILED)
            raise
