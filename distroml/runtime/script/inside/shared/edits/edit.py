"""The differences between a script and the one that took its snapshot, and which values follow them."""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from distroml.runtime.script.inside.shared.edits import lines
from distroml.runtime.script.inside.shared.edits.clues import MEMBER, Clues
from distroml.runtime.script.inside.shared.edits.lines import Diff, Lines
from distroml.runtime.script.inside.shared.edits.settings import Path, Settings, key_of, plain

ARGUMENTS: Final = "the arguments"
"""The name under which the script's arguments count as a file."""
MAX_ROUND_NUMBER, MAX_ROUND_DIGITS = 10**9, 6
"""The limits beyond which a number may be a time or a random draw."""
_FOUND_AT_START: Final = re.compile(r"seed|start|begin|resum|initial|first|last|best|step_count")
"""Matches the names of values that a script may draw, or take from its own checkpoint."""


@dataclass
class Edit:
    """What distinguishes this start from the one whose snapshot it loads."""

    texts: Mapping[str, tuple[bytes, bytes]]
    """The old and the new text of each changed file, by name."""
    others: list[bytes] = field(default_factory=list)
    """The texts of the code that is unchanged."""
    before: Settings = field(default_factory=dict)
    """The old settings, by ``key_of``."""
    scripts: tuple[str, str] = ("", "")
    """The old and the new name of the script's own file."""
    is_confirmed: bool = False
    changes_ranks: bool = False
    is_extra_rank: bool = False
    """Whether this rank did not exist, and loads the part of another."""
    unsteady: set[Path] = field(default_factory=set)
    """The keys of the settings that differ on the ranks that did exist."""
    keeps_old_values: bool = False
    overridden: set[Path] = field(default_factory=set)
    """The keys of the variables that have got the state's values in place of their own."""

    @functools.cached_property
    def clues(self) -> Clues:
        return Clues(self.texts, self.others)

    def is_same_site(self, saved: Lines, now: Lines) -> bool:
        """Return whether two stacks are at the same place, before and after the edit."""
        old, new = self.scripts
        saved = tuple((new if name == old else name, function, at) for name, function, at in saved)
        return lines.is_same_site(saved, now, self._diffs)

    def is_same_line(self, file: str, old: int, new: int) -> bool:
        return self._diffs[file]().is_same(old, new) if file in self._diffs else old == new

    def changed_among(self, settings: Settings) -> list[Path]:
        """Return the settings that the edit has changed."""
        return [
            path for path, new in settings.items() if self.differs(path, new)
            if self._is_changed(path, self.before[key_of(path)], new)
        ]  # fmt: skip

    def differs(self, path: Path, setting: object) -> bool:
        """Return whether a setting was another one before, for whatever reason."""
        return bool(self.before.get(key_of(path), setting) != setting)

    def holds(self, path: Path, old: Any, new: Any) -> bool:
        """Return whether a variable that training had not changed keeps its ``new`` value, instead of the state's ``old``."""
        if self.keeps_old_values:
            return False
        if self.is_extra_rank and key_of(path) not in self.unsteady:
            return True
        if self.changes_ranks and _extent(old) != _extent(new):  # a rank's share of something
            return True
        return self._is_changed(path, plain(old), plain(new))

    def _is_changed(self, path: Path, old: object, new: object) -> bool:
        name = next((key for key in reversed(path[1:]) if type(key) is str), "")
        function, is_function, _ = str(path[0]).partition("()")
        is_member = any(type(key) is str for key in path[2:]) or ":" in function
        scope = MEMBER if is_member else function * bool(is_function)
        clues = self.clues
        if clues.has_assigned(name, new):
            return True
        is_likely = not _FOUND_AT_START.search(name.lower()) and (
            clues.has_reached(scope, name, through_calls=isinstance(new, int | float))
            or clues.has_written(old, new)
            or (self.is_confirmed and _is_round(old) and _is_round(new))
        )
        return (is_likely or clues.has_changed(scope, name)) and not clues.is_drawn(name)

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


def is_extra_rank() -> bool:
    """Return whether this rank is about to load the part of another."""
    return current is not None and current.is_extra_rank


def share_of_batches(old: int | None, new: int | None) -> float | None:
    """Return how many batches stand for one of the snapshot, or None if they are the same. The arguments are a loader's lengths."""
    if current is None or (old == new and not current.changes_ranks):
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


def _extent(value: Any) -> object:
    return len(value) if type(value) in (list, tuple, range) else getattr(value, "shape", None)
