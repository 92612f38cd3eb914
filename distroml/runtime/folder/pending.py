"""Remembers, from one look to the next, the saves that are not over yet. Pure: the time is given."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from distroml.runtime.folder.saves import HABIT, QUIET_S, Save, Stamps, doubt


@dataclass
class _Group:
    files: Stamps
    began_s: float
    changed_s: float
    changes: int = 0


@dataclass
class _Habit:
    """Saves in a row that look alike."""

    likeness: object
    files: int
    began_s: float
    saves: set[object] = field(default_factory=set)


class Pending:
    """By group."""

    def __init__(self) -> None:
        self.groups: dict[str, _Group] = {}
        self._habits: dict[str, _Habit] = {}
        self._series: dict[str, _Habit] = {}

    def see(self, group: str, files: Stamps, now_s: float) -> float:
        """For how many seconds the group has been like this."""
        known = self.groups.setdefault(group, _Group(files, now_s, now_s))
        if known.files != files:
            known.files, known.changed_s, known.changes = files, now_s, known.changes + 1
        return now_s - known.changed_s

    def repeats(self, group: str, save: Save, now_s: float) -> int:
        """How often the script has saved like this, once it has been doing so for a while."""
        count = len(save.files)
        if save.checkpoint:
            habit = self._series.get(save.checkpoint.series)
            if habit is None or count > habit.files:
                habit = self._series[save.checkpoint.series] = _Habit(None, count, now_s)
            if count < habit.files:
                return 0
            this: object = group
        else:
            this = max(stamp.modified_ns for stamp in save.files.values())
            # A file that is waited for, and does get written now and then, is worth the wait.
            awaited = save.files.get(doubted := doubt(save))
            likeness = (doubted, awaited if awaited and awaited.modified_ns != this else None)
            habit = self._habits.get(group)
            if habit is None or habit.likeness != likeness:
                habit = self._habits[group] = _Habit(likeness, count, now_s)
        if len(habit.saves) < HABIT:
            habit.saves.add(this)
        return len(habit.saves) if now_s - habit.began_s >= QUIET_S else 0

    def settle(self, group: str, save: Save) -> None:
        """It is kept."""
        self.groups.pop(group, None)
        self._habits.pop(group, None)
        if save.checkpoint:
            self._series.pop(save.checkpoint.series, None)

    def retain(self, groups: Collection[str]) -> None:
        """Forget all others."""
        for group in self.groups.keys() - set(groups):
            del self.groups[group]
            self._habits.pop(group, None)
