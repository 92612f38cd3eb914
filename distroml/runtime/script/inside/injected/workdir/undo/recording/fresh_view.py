"""The policy that hides a run's own files from a restart's setup, so that a script which refuses to overwrite them goes on.

Nothing moves. Python's lookups and listings leave a path out until some rank makes it again. A file that is made again gives
way through the undo log, and comes back with the snapshot. A folder with an entry of someone else's is never hidden.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import os
import stat
import time

from .... import callers, line
from ....hooks.features import say
from ....hooks.table import UNDO
from ....standby.patches import Patches
from ... import events
from ...events.decoding import absolute
from ...save_files import unfollowed
from ..segments import FAILED
from . import creations, ownership
from .changes import MAKING, tree_of
from .hiding import Entries

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection
    from typing import Any

    from ...events import Event
    from ..recorder import Recorder


class FreshView:
    """One process's view, from its construction until ``end``."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder, self._patches = recorder, Patches(UNDO)
        self._began_ns = time.clock_gettime_ns(line.FILE_CLOCK)
        self.generation, self._has_explained = recorder.generation, False
        with callers.Unseen():
            self._owned = recorder.owned()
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
            folder = os.path.realpath(given)
        again = functools.lru_cache(None)(self._made_again)

        def is_shown(entry: Any) -> bool:
            inner = os.path.join(folder, os.fsdecode(getattr(entry, "name", entry)))
            with callers.Unseen():
                return not UNDO.safely(self._is_hidden, inner, again)

        shown = filter(is_shown, found)
        return list(shown) if isinstance(found, list) else Entries(shown, found.close)

    def _applies(self) -> bool:
        return self._subscription.is_active and not callers.is_own_work()

    def _hides(self, given: Any, directory: int | None) -> bool:
        if not (self._applies() and (path := absolute(given, directory))):
            return False
        with callers.Unseen():
            return bool(UNDO.safely(self._is_hidden, unfollowed(path), self._made_again))

    def _made_again(self) -> Collection[str]:
        recorder = self._recorder
        return ownership.made_in(recorder.run, recorder.folder, recorder.generation)

    def _is_hidden(self, path: str, made_again: Callable[[], Collection[str]]) -> bool:
        if not (self._owned.may_include(path) and self._recorder.outputs.includes(path)):
            return False
        try:
            return not self._first_visible(path, made_again())
        except OSError:
            return False

    def _first_visible(self, path: str, again: Collection[str]) -> str:
        """Return a path at or below ``path`` that this start has made or that is not the run's own, or ""."""
        status = os.lstat(path)
        is_folder = stat.S_ISDIR(status.st_mode)
        if path in again or (status.st_mtime_ns >= self._began_ns and not is_folder):
            return path
        if not self._owned.includes(path, status):
            self._explain(path)
            return path
        inner = (os.path.join(path, name) for name in (os.listdir(path) if is_folder else ()))
        return next(filter(None, (self._first_visible(part, again) for part in inner)), "")

    def _explain(self, path: str) -> None:
        if not self._has_explained:
            self._has_explained = True
            name = path.replace(self._recorder.folder + os.sep, "")
            say(f"{name} and its folder are not hidden, since it is not provably the run's own")

    def _on_event(self, event: Event) -> None:
        if not event.path:
            return
        recorder = self._recorder
        with callers.Unseen():
            if not self._is_hidden(path := creations.path_of(event), self._made_again):
                return
            try:
                with recorder.log.lock, open(
                    os.path.join(recorder.run.directory, "hiding.lock"), "ab"
                ) as lock:
                    with contextlib.suppress(OSError):  # some file systems have no locks
                        fcntl.flock(lock, fcntl.LOCK_EX)
                    if self._is_hidden(path, self._made_again):  # or another rank was faster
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
