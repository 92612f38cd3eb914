"""Keeps a script from clearing away the state directory with its output folder.

A script that does so while it is being set up to continue is stopped, since only the user knows whether it is to start over.
Otherwise the directory is left out of the removal where that is possible, and the terminal says so.
"""

from __future__ import annotations

import contextlib
import json
import os

from ... import callers, line
from ...hooks.features import say
from ...hooks.table import SET_ASIDE
from .. import events, save_files
from ..save_files import unfollowed
from ..set_aside import is_within

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

    from ..events import Event

MISCONFIGURED_EXIT = 78
REFUSES = "it does not continue from its kept state"
"""These two are those of ``model.reports``, which a script's interpreter may be unable to import."""
_REMOVALS = (events.REMOVE, events.RMDIR, events.REMOVE_TREE)
_ADVICE = "Name a --state-dir outside of the folder that the script clears"


class StateFolder:
    """The guard of one process for the state directory at the absolute path ``place``."""

    def __init__(self, place: str) -> None:
        self._place, self._paths = place, {unfollowed(place), os.path.realpath(place)}
        self._spared: set[str] = set()
        """The folders above it that the script believes it has removed."""
        self._has_warned = False

    def install(self) -> None:
        kinds = (*_REMOVALS, events.RENAME, events.COMMAND, events.MKDIR)
        events.subscribe(SET_ASIDE, kinds, self._on_event, steers=True, is_first=True)

    def _on_event(self, event: Event) -> str | None:
        if event.kind == events.MKDIR and not self._spared:
            return events.SKIP_ALIKE
        if callers.is_runtime():
            return None
        with callers.Unseen():
            if event.kind == events.MKDIR:
                if (path := unfollowed(event.path)) in self._spared:
                    self._spared.remove(path)
                    event.is_void = True
            elif top := next(filter(self._concerns, _removed_by(event)), ""):
                self._meet(event, top)
        return None

    def _concerns(self, top: str) -> bool:
        return any(is_within(path, top) or is_within(top, path) for path in self._paths)

    def _meet(self, event: Event, top: str) -> None:
        can_spare = event.kind in _REMOVALS
        is_restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        if line.FROM_MEMORY in os.environ and not (can_spare and is_restart) and self._has_state():
            say(
                f"the script is stopped, since clearing {top} would take away the saved state in {self._place}. "
                f"To continue, move the state. {_ADVICE}. To start over, delete the state."
            )
            _refuse()
        if can_spare and event.kind != events.REMOVE_TREE:  # the events of a tree's files follow
            event.is_void = True
            self._spared |= {top} if event.kind == events.RMDIR else set()
        if not self._has_warned:
            self._has_warned = True
            outcome = "That stays" if can_spare else "The run's state may be lost with it"
            say(f"the script clears {top}, and with it {self._place}. {outcome}. {_ADVICE}.")

    def _has_state(self) -> bool:
        return any(files for _, _, files in os.walk(os.path.join(self._place, "states")))


def _removed_by(event: Event) -> list[str]:
    if event.kind == events.COMMAND:
        return list(map(unfollowed, save_files.removed_by(event)))
    return [unfollowed(event.source if event.kind == events.RENAME else event.path)]


def _refuse() -> NoReturn:
    """End the process so that no restart follows. The script could catch an error, and go on."""
    with contextlib.suppress(KeyError, OSError), open(
        os.environ["TORCHELASTIC_ERROR_FILE"], "w"
    ) as file:
        json.dump({"message": REFUSES}, file)
    os._exit(MISCONFIGURED_EXIT)
