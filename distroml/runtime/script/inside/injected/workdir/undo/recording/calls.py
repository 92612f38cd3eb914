"""Makes the calls that the undo log has recorded, and adds what has become of each."""

from __future__ import annotations

import contextlib
import functools
import os

from .... import callers
from ....hooks.features import say
from ....hooks.table import UNDO
from ... import events
from ...save_files import LARGE_BYTES, unfollowed
from ...set_aside import is_within
from .. import versions, watches
from ..repeats import Journal, Repeats
from ..segments import FAILED, REMOVED, SETUP
from ..versions import stamp_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ....hooks.wrappers import Call
    from ...events import Event
    from ..versions import Stamp
    from .writer import Operation, Writer

_DONE, _AGAIN = "done", "again"


class Calls:
    """One process's calls that change files.

    Args:
        record_again: gets the event of a call that is about to be made a second time.
    """

    def __init__(self, log: Writer, record_again: Callable[[Event], object]) -> None:
        self._log, self._record_again = log, record_again
        self.repeats, self.journal = Repeats(), Journal()
        self._descriptors: dict[int, tuple[os.stat_result, Callable[[str, Stamp], None]]] = {}
        """The files that the script has opened with ``os.open``, each with the report for its operation."""

    def make(
        self,
        event: Event,
        operation: Operation | None,
        function: Callable[..., Any],
        /,
        *arguments: Any,
        **named: Any,
    ) -> Any:
        """Make the script's call. If only the undo log or a recovery is why it fails, it succeeds all the same."""
        try:
            result = function(*arguments, **named)
        except Exception as error:
            outcome = UNDO.safely(self._after, self._has_failed, event, operation, error)
            if not outcome:
                error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
                raise
        else:
            if operation is not None:
                UNDO.safely(self._after, self._has_succeeded, event, operation, result)
            return result
        if outcome == _DONE:
            return None
        event.function = function
        UNDO.safely(self._record_again, event)
        return event.function(*arguments, **named)

    def closes(self, call: Call) -> None:
        """Stamp a file that the script is closing with ``os.close``."""
        descriptor = call.argument(0, "fd")
        if (
            type(descriptor) is int
            and descriptor in self._descriptors
            and os.getpid() == self._log.pid
        ):
            status, report = self._descriptors.pop(descriptor)
            with callers.Unseen(), contextlib.suppress(OSError):
                # A file object may have closed the descriptor.
                if os.path.samestat(now := os.fstat(descriptor), status):
                    report(watches.CLOSED, versions.stamp_from(now, f"/proc/self/fd/{descriptor}"))

    def _after(self, handle: Callable[..., Any], *arguments: Any) -> Any:
        with self._log.lock, callers.Unseen(), contextlib.suppress(OSError):
            return handle(*arguments)
        return None

    def _has_succeeded(self, event: Event, operation: Operation, result: Any) -> None:
        first, is_training = operation.changes[0], operation.segment.interval != SETUP

        def report(kind: str, stamp: Stamp | None) -> None:
            if kind == watches.CLOSED:
                self._log.aside.drop_repeated(first.path)
                if is_training:
                    self.journal.add(first, stamp)
            operation.report(kind, stamp)

        if first.after is not None or first.kind == REMOVED:
            for change in operation.changes:
                self._log.aside.drop_repeated(change.path)
                if is_training:
                    self.journal.add(change, change.after)
        elif event.mode:
            writes = (
                watches.MAX_STAMPED_IN_SETUP
                if self._log.interval == SETUP
                else watches.MAX_STAMPED_WRITES
            )
            watch = watches.Watch(
                UNDO, report, functools.partial(self._make_room, first.path), writes
            )
            watch.begin(result, None if event.flags & os.O_TRUNC else first.before)
        elif event.kind == events.WRITE:
            report(watches.LEFT, versions.stamp_from(status := os.stat(first.path)))
            if type(result) is int:
                self._descriptors[result] = status, report
        else:
            report(watches.CLOSED, stamp_of(first.path))

    def _has_failed(self, event: Event, operation: Operation | None, error: Exception) -> str:
        """Note what a failed call has left. Return whether it counts as done, or is to be made again."""
        path = event.real if event.kind in (events.WRITE, events.SAVE) else unfollowed(event.path)
        if operation is not None:
            with contextlib.suppress(OSError):
                self._take_back(event, operation)
        if _lacks_room(error, path if event.kind == events.SAVE else ""):
            return _AGAIN * self._make_room(path)
        if not isinstance(error, OSError):
            return ""
        if self.repeats.is_done(event.kind, path, unfollowed(event.source), error):
            return _DONE
        is_clear = self.repeats.clear_way(event.kind, path, error, self._log.aside)
        self._tell_news()
        return _AGAIN * is_clear

    def _make_room(self, path: str) -> bool:
        """Free space for a write that has found none, and return whether there was any to free."""
        log = self._log
        if log.make_room(path):
            return True
        # The only whole save never leaves its place.
        has_saved = any(os.path.lexists(save) and not is_within(path, save) for save in log.saves)
        is_moved = has_saved and self.repeats.make_room(path, log.step, log.aside)
        self._tell_news()
        return is_moved

    def _tell_news(self) -> None:
        for sentence in self._log.aside.news():
            say(sentence)

    def _take_back(self, event: Event, operation: Operation) -> None:
        first = operation.changes[0]
        now = stamp_of(first.path)
        if operation.swapped and now is not None and not now.size:
            os.replace(operation.swapped, first.path)
        elif event.kind == events.SAVE and not versions.is_same(now, first.before):
            return operation.report(watches.LEFT, now)  # a part has been written
        for change in operation.changes:
            self._log.written.pop(change.path, None)
            if change.before is None:
                self._log.made.pop(change.path, None)
            if change.held:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(os.path.join(operation.segment.path, change.held))
        return operation.report(FAILED)


def _lacks_room(error: BaseException, saved: str) -> bool:
    """Return whether a call has failed on a full disk or quota. Native savers do not say why, so the file is tried."""
    if isinstance(error, OSError) and error.errno:
        return error.errno in versions.NO_ROOM
    probe = versions.scratch_beside(saved)
    try:
        if saved:
            with open(probe, "xb") as file:
                file.write(bytes(LARGE_BYTES))
    except OSError as refusal:
        return refusal.errno in versions.NO_ROOM
    finally:
        with contextlib.suppress(OSError):
            os.unlink(probe)
    return "No space left" in str(error) or "quota exceeded" in str(error)
