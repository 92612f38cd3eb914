"""The differences between a script and the one that took its snapshot, and which values follow them."""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from distroml.runtime.script.inside.state.edits import lines
from distroml.runtime.script.inside.state.edits.lines import Diff, Lines
from distroml.runtime.script.inside.state.edits.settings import (
    EXTENT,
    OPAQUE,
    Path,
    Settings,
    extent,
    is_in_script,
    key_of,
    plain,
)

MAX_ROUND_NUMBER, MAX_ROUND_DIGITS = 10**9, 6
"""The limits beyond which a number may be a time, a random draw or a loss."""
_FOUND_AT_START: Final = re.compile(r"seed|start|begin|resum|initial|first|last|best|step_count")
"""Matches the names of values that a script may draw, or take from its own checkpoint."""


@dataclass
class Edit:
    """What distinguishes this start from the one whose snapshot it loads."""

    texts: Mapping[str, tuple[bytes, bytes]]
    """The old and the new text of each changed file of code, by name."""
    before: Settings = field(default_factory=dict)
    now: Settings = field(default_factory=dict)
    """The settings of the two starts, by ``key_of``."""
    scripts: tuple[str, str] = ("", "")
    """The old and the new name of the script's own file."""
    is_confirmed: bool = False
    changes_ranks: bool = False
    is_extra_rank: bool = False
    """Whether this rank did not exist, and loads the part of another."""
    is_branch: bool = False
    """Whether the state is that of another run, whose folders and names this one does not take over."""
    keeps_old_values: bool = False
    changed: set[Path] = field(default_factory=set)
    """The keys of the settings that the user has changed."""
    unsteady: set[Path] = field(default_factory=set)
    """The keys of the settings that differ for another reason, on the ranks that did exist."""
    overridden: set[Path] = field(default_factory=set)
    """The keys of the variables that have got the state's values in place of their own."""
    replaced: dict[Path, tuple[Any, Any]] = field(default_factory=dict)
    """The state's and the script's value of each plain variable that has kept the script's, by its key."""

    @property
    def may_leave_out(self) -> bool:
        """Whether the script may go on without a variable that does not fit. Only the user's own change excuses that."""
        return bool(self.texts) or self.is_confirmed or self.keeps_old_values

    def is_same_site(self, saved: Lines, now: Lines) -> bool:
        """Return whether two stacks are at the same place, before and after the edit."""
        old, new = self.scripts
        saved = tuple((new if name == old else name, function, at) for name, function, at in saved)
        return lines.is_same_site(saved, now, self._diffs)

    def is_same_line(self, file: str, old: int, new: int) -> bool:
        return self._diffs[file]().is_same(old, new) if file in self._diffs else old == new

    def differs(self, path: Path, setting: object) -> bool:
        """Return whether a setting was another one before, for whatever reason."""
        return bool(self.before.get(key_of(path), setting) != setting)

    def holds(self, path: Path, old: Any, new: Any) -> bool:
        """Return whether a variable that training had not changed keeps its ``new`` value, instead of the state's ``old``."""
        key, values = key_of(path), (plain(old), plain(new))
        if self.keeps_old_values:
            return False
        holds = (
            not self.changed.isdisjoint((key, (*key, EXTENT)))
            or (self.is_extra_rank and key not in self.unsteady)
            or (self.changes_ranks and extent(old) != extent(new))  # a rank's share of something
            or (self.is_branch and type(values[0]) is type(values[1]) is str)
            or (self.is_late(key, values[1]) and self._may_follow_change(path, *values))
        )
        if holds and OPAQUE not in values:
            self.replaced[key] = values
        return holds

    def is_late(self, key: Path, value: object) -> bool:
        """Return whether a variable has got its value only after the settings were noted, as a Trainer's state does."""
        return key not in self.now or bool(self.now[key] != value)

    def has_added(self, path: Path) -> bool:
        """Return whether only this start's setup has made a key of a dict."""
        return key_of(path) in self._added

    def _may_follow_change(self, path: Path, old: object, new: object) -> bool:
        """Return whether a value from inside the loop, which is no setting, may differ through the user's change.

        It was computed before the weights were loaded, so a loss or an accuracy has to come from the state.
        """
        if any((self.before.get(key), self.now.get(key)) == (old, new) for key in self.changed):
            return True
        if _FOUND_AT_START.search(str(path[-1]).lower()) or not (_is_round(old) and _is_round(new)):
            return False
        return self.is_confirmed or (bool(self.texts) and is_in_script(path) and len(path) == 2)

    @functools.cached_property
    def _added(self) -> set[Path]:
        before, now = (
            {key[:end] for key in keys for end in range(1, len(key) + 1)}
            for keys in (self.before, self.now)
        )
        return now - before

    @functools.cached_property
    def _diffs(self) -> dict[str, Any]:
        return {
            name: functools.cache(functools.partial(Diff, *texts))
            for name, texts in self.texts.items()
        }


current: Edit | None = None
"""The edit, from when a snapshot is selected until it is loaded."""


def is_same_site(saved: Lines, now: Lines) -> bool:
    """Return whether the script is where it was in its snapshot."""
    if current is not None:
        return current.is_same_site(saved, now)
    # The files need no comparison, and have no names where the script cannot be edited.
    return [frame[1:] for frame in saved] == [frame[1:] for frame in now]


def holds_new(name: str) -> bool:
    """Return whether the user has changed a setting of this name, and the new value is to hold."""
    if current is None or current.keeps_old_values:
        return False
    return any(key[-1] == name for key in current.changed)


def share_of_batches(old: int | None, new: int | None) -> float | None:
    """Return how many batches stand for one of the snapshot, if an edit has changed a loader's length. Else return None."""
    if current is None or current.changes_ranks or old == new:
        return None
    return new / old if old and new else 1.0


def _is_round(setting: object) -> bool:
    """Return whether a setting looks as if it were computed from the script's options."""
    if isinstance(setting, tuple):
        return all(map(_is_round, setting))
    if isinstance(setting, float):
        is_short = math.isclose(setting, float(f"{setting:.{MAX_ROUND_DIGITS}g}"), rel_tol=1e-12)
        return is_short and abs(setting) < MAX_ROUND_NUMBER
    return setting is None or (isinstance(setting, int) and abs(setting) < MAX_ROUND_NUMBER)
