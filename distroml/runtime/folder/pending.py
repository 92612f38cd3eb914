"""Remembers, from one look to the next, the saves that are not over yet. Pure: the time is given."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from distroml.runtime.folder.names import shape_of
from distroml.runtime.folder.saves import HABIT, QUIET_S, Save, Stamps, doubt

MAX_HABITS = 1024


@dataclass
class _Group:
    files: Stamps
    began_s: float
    changed_s: float
    changes: int = 0


@dataclass
class _Habit:
    """Saves in a row that look alike."""

    doubt: object
    extent: int
    """How many files, or kinds of files, they have. One with fewer is under way."""
    last: str
    """The kind of file that they end with; empty: any."""
    began_s: float
    saves: set[object] = field(default_factory=set)


class Pending:
    """The saves in progress, by group."""

    def __init__(self) -> None:
        self.groups: dict[str, _Group] = {}
        self._habits: dict[str, _Habit] = {}
        """By group or series. They outlast the files, which a script may delete before each save."""

    def see(self, group: str, files: Stamps, now_s: float) -> None:
        known = self.groups.setdefault(group, _Group(files, now_s, now_s))
        if known.files != files:
            known.files, known.changed_s, known.changes = files, now_s, known.changes + 1

    def grows(self, group: str, now_s: float) -> bool:
        """Whether it has been changing for a while."""
        known = self.groups[group]
        return known.changes >= HABIT and now_s - known.began_s >= QUIET_S

    def repeats(self, group: str, save: Save, now_s: float) -> int:
        """How often the script has saved like this, once it has been doing so for a while."""
        last = max(save.files, key=lambda path: save.files[path].modified_ns)
        if save.checkpoint:
            key, seen = save.checkpoint.series, _Habit(None, len(save.files), "", now_s)
        else:
            # A file that is waited for, and does get written now and then, is worth the wait.
            doubted = doubt(save)
            awaited = None if doubted == last else save.files.get(doubted)
            kinds = len({*map(shape_of, save.files)})
            key, seen = group, _Habit((shape_of(doubted), awaited), kinds, shape_of(last), now_s)
        habit = self._habits.get(key)
        if habit is None or seen.extent > habit.extent or seen.doubt != habit.doubt:
            habit = self._habits[key] = seen
        if len(self._habits) > MAX_HABITS:
            del self._habits[next(iter(self._habits))]
        if (seen.extent, seen.last) != (habit.extent, habit.last):
            return 0
        if len(habit.saves) < HABIT:
            habit.saves.add(save.checkpoint or save.files[last])
        return len(habit.saves) if now_s - habit.began_s >= QUIET_S else 0

    def settle(self, group: str, save: Save) -> None:
        """Record that the group's save has been kept."""
        self.groups.pop(group, None)
        self._habits.pop(save.checkpoint.series if save.checkpoint else group, None)

    def retain(self, groups: Collection[str]) -> None:
        """Forget all others."""
        self.groups = {group: known for group, known in self.groups.items() if group in groups}
