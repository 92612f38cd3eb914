"""The search for a moment at which no rank is in the middle of a save, for a restart that nothing forces."""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import Final

from distroml.runtime.control.worker_side.barriers import BarrierTimeout, WorkerBarriers
from distroml.runtime.workspace.external.journals import Written
from distroml.runtime.workspace.workdir.detection import names

QUIET_NS: Final = 500_000_000
"""The time without a write after which the save of a script without steps counts as complete."""
STRICT_ROUNDS: Final = 30
"""The rounds after which a pause between two files is enough, since some scripts write at every step."""
VOTE_S: Final = 5.0


def is_saving(written: Written, open_files: set[str], quiet_ns: int, *, is_strict: bool) -> bool:
    """Return whether a node's scripts are in the middle of a save.

    Args:
        open_files: the journal's paths that are open for writing.
        quiet_ns: the time since the last of ``written.early`` was changed.
    """
    files = {path: at_ns for path, at_ns in written.files.items() if names.suggests_state(path)}
    if written.running or not open_files.isdisjoint([*files, *written.early]):
        return True
    return is_strict and (not all(files.values()) or quiet_ns < QUIET_NS)


class Votes:
    """Rounds in which all ranks suspend their scripts and tell each other whether one is saving.

    Args:
        looks: returns whether this rank is saving, given whether the round is strict.
        send: signals the processes of this rank's script.
    """

    def __init__(
        self, meetings: WorkerBarriers, looks: Callable[[bool], bool], send: Callable[[int], None]
    ) -> None:
        self._meetings, self._looks, self._send = meetings, looks, send
        self._round, self._is_alone = 0, False

    def end_if_between_saves(self, end: Callable[[], None]) -> bool:
        """Hold one round. If no rank is saving, call ``end`` before the script can go on, and return True.

        Raises:
            NotMet: the generation is over.
        """
        self._round += 1
        self._send(signal.SIGSTOP)
        try:
            is_busy = self._looks(self._round <= STRICT_ROUNDS)
            if is_busy:
                self._send(signal.SIGCONT)
            if not self._is_alone:
                try:
                    name = f"between-saves-{self._round}"
                    is_busy = bool(self._meetings.meet(name, VOTE_S, int(is_busy)))
                except BarrierTimeout:  # another rank's script has ended
                    self._is_alone = True
            if not is_busy:
                end()
            return not is_busy
        finally:
            self._send(signal.SIGCONT)
