"""Spares the files of another start, which the variables of a continued script may still name.

Removing one succeeds without effect. Before anything else destroys one, it is set aside for good.
"""

from __future__ import annotations

import contextlib
import os
import stat

from .... import callers
from ....hooks.features import say
from ....hooks.table import UNDO
from ... import events, save_files, set_aside
from ...save_files import SET_ASIDE, unfollowed
from .. import versions
from .changes import tree_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from ...events import Event
    from ..aside import Aside

OWN, ALWAYS = 0, 2**63
"""The time for a place without files of another start, and for a place that has only such files."""
EVERYWHERE = os.sep
_KINDS = set(events.CHANGES) - {events.LINK, events.MKDIR}


def place_of(path: str, places: Mapping[str, int]) -> str:
    """Return the innermost of the ``places`` that has a real path in it, or ""."""
    while path not in places:
        if path == (path := os.path.dirname(path)):
            return ""
    return path


class Sparing:
    """The policy of one process. It costs nothing until it ``begin``s with a place of another start's."""

    def __init__(self, aside: Aside, is_output: Callable[[str], bool]) -> None:
        self._aside, self._is_output = aside, is_output
        self.until_ns: dict[str, int] = {}
        """Files and folders, each with the time before which what was written there is another start's."""
        self._spared: set[str] = set()
        self._said: set[str] = set()
        self._is_subscribed = False

    def begin(self, until_ns: Mapping[str, int]) -> None:
        self.until_ns, self._spared = dict(until_ns), set()
        if any(until_ns.values()) and not self._is_subscribed:
            self._is_subscribed = True
            events.subscribe(UNDO, _KINDS, self._on_event, steers=True, is_first=True)

    def _on_event(self, event: Event) -> None:
        if event.path:
            with callers.Unseen():
                try:
                    self._steer(event)
                except OSError as error:  # a failed call is better than the loss of the file
                    event.error = error

    def _steer(self, event: Event) -> None:
        kind = event.kind
        if kind in (events.REMOVE, events.RMDIR, events.REMOVE_TREE):
            event.is_void = self._spares(kind, unfollowed(event.path))
        elif kind == events.RENAME:
            self._keep_trees([event.source, event.path])
        elif kind == events.COMMAND:
            self._keep_trees(save_files.removed_by(event))
        elif kind == events.TRUNCATE or event.flags & os.O_TRUNC:
            self._keep(event.real, is_rewritten=True)

    def _spares(self, kind: str, path: str) -> bool:
        """Return whether a removal is to succeed without effect."""
        if not os.path.lexists(path):  # the other start may have removed it, or gone as a whole
            place = place_of(path, self.until_ns)
            return place != EVERYWHERE and bool(self.until_ns.get(place))
        if kind == events.REMOVE_TREE:  # the events of its files follow
            return False
        if path in self._spared:
            # The script may be waiting for it to go, as when it counts its saves.
            self._keep(path)
            return False
        inner = (other for other in self._spared if set_aside.is_within(other, path))
        if not (self._status_of_others(path) or (kind == events.RMDIR and any(inner))):
            return False
        self._spared.add(path)
        self._say_once(
            "removes",
            f"the script removes {path}, which an earlier start has written. Such files stay",
        )
        return True

    def _status_of_others(self, path: str) -> os.stat_result | None:
        """Return the status of what is at a real path, if that is another start's."""
        place = place_of(path, self.until_ns)
        until_ns = self.until_ns.get(place, OWN)
        if until_ns and (place != EVERYWHERE or self._is_output(path)):
            with contextlib.suppress(OSError):
                status = os.lstat(path)
                return status if status.st_mtime_ns < until_ns else None
        return None

    def _keep_trees(self, tops: list[str]) -> None:
        for top in map(unfollowed, filter(None, tops)):
            for inner in tree_of(top):
                self._keep(top + inner)

    def _keep(self, path: str, *, is_rewritten: bool = False) -> None:
        old = self._status_of_others(path)
        if old is None or not (stat.S_ISREG(old.st_mode) and old.st_size):
            return
        top, kept = self._aside.name_for(path, "replaced")
        if os.path.lexists(kept) and os.lstat(kept).st_mtime_ns != old.st_mtime_ns:
            kept += f".{old.st_mtime_ns}"
        if not os.path.lexists(kept):
            draft = versions.scratch_beside(kept)
            versions.keep(path, draft, is_rewritten=is_rewritten, max_bytes=old.st_size)
            if set_aside.is_unchanged(path, old):  # or another rank has kept it, and begun to write
                os.replace(draft, kept)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(draft)
        if self.until_ns.get(path) == ALWAYS:
            self.until_ns[path] = OWN
        where = top if SET_ASIDE in top else f"the job's {SET_ASIDE}"
        self._say_once(
            "replaces",
            f"the script replaces or moves {path}, which an earlier start has written. Such files are kept in {where}",
        )

    def _say_once(self, topic: str, text: str) -> None:
        if topic not in self._said:
            self._said.add(topic)
            say(text.replace(self._aside.folder + os.sep, ""))
