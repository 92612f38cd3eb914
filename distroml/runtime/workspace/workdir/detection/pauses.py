"""Decides how long a script must stop writing before its save is presumed complete.

Pauses between saves are longer than pauses within one, so a script that never pauses for long is judged by its own
longest pause. Callers pass in the time.
"""

from __future__ import annotations

from collections import deque

from distroml.runtime.workspace.workdir.detection.saves import QUIET_S

REMEMBERED_S = 10.0
MIN_PAUSE_S = 0.1
"""The shortest pause in writing that is waited for, since scans would miss shorter ones."""
HABIT = 3
"""Number of pauses after which a save that differs from earlier ones counts as the script's new way of saving."""


class Pauses:
    """Tracks recent pauses between the writes to one working directory."""

    def __init__(self) -> None:
        self._longest: deque[tuple[float, float]] = deque()
        """Pairs of observation time and pause length, longest pause first."""
        self._began_s: float | None = None
        self._counted_ns, self._count = 0, 0

    @property
    def is_habit(self) -> bool:
        return self._count >= HABIT

    def see(self, now_s: float, quiet_s: float, changed_ns: int) -> None:
        """Record that a scan found uncaptured changes, the latest of which is ``quiet_s`` old."""
        if self._began_s is None:
            self._began_s = now_s - quiet_s
        while self._longest and self._longest[-1][1] <= quiet_s:
            self._longest.pop()
        self._longest.append((now_s, quiet_s))
        while now_s - self._longest[0][0] > REMEMBERED_S:
            self._longest.popleft()
        if changed_ns != self._counted_ns and quiet_s >= self.needed_s(now_s):
            self._counted_ns, self._count = changed_ns, self._count + 1

    def waited_s(self, now_s: float) -> float:
        """Return the time since the first change that is not yet in a snapshot."""
        return 0.0 if self._began_s is None else now_s - self._began_s

    def needed_s(self, now_s: float) -> float:
        """Return how long writing must pause for a save to count as complete; 0 if the script never pauses."""
        if self.waited_s(now_s) < QUIET_S:
            return QUIET_S
        longest_s = self._longest[0][1]
        return 0.0 if longest_s < MIN_PAUSE_S else min(QUIET_S, longest_s / 2)

    def settle(self) -> None:
        """Reset the wait after all changes were captured."""
        self._began_s, self._count = None, 0
