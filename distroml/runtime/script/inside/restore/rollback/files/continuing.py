"""Decides what a kept state's files mean to a start in other places, or with other settings. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from distroml.runtime.script.inside.injected.workdir.moved import moved_path
from distroml.runtime.script.inside.injected.workdir.undo.recording.sparing import (
    ALWAYS,
    EVERYWHERE,
    OWN,
    place_of,
)
from distroml.runtime.script.inside.injected.workdir.undo.versions import FILE, Stamp
from distroml.runtime.script.inside.state.edits.places import Places


class Start(NamedTuple):
    """A start that continues from a kept state."""

    places: Places
    folder: str
    """Its working directory."""
    began_ns: int

    @property
    def may_differ(self) -> bool:
        """Whether the user may have chosen other names for what the script writes."""
        return bool(self.places.is_changed or self.places.left or self.places.named)

    def translated(self, path: str) -> str:
        """Return the path that corresponds to one of the earlier start's. A folder in which both work has not moved."""
        moved = {old: new for old, new in self.places.moved.items() if old != self.folder}
        return moved_path(path, moved)

    def owners(self) -> dict[str, int]:
        """Return the places that differ between the two starts, in the form of ``Sparing.until_ns``."""
        places, others = self.places, self.began_ns
        if places.is_branch:
            return {EVERYWHERE: others}
        found = dict.fromkeys(places.moved, others)
        if found or places.left:
            found |= dict.fromkeys([*places.moved.values(), self.folder], OWN)
        found |= dict.fromkeys([*places.left, *map(self.translated, places.left)], others)
        return found | dict.fromkeys(places.named, OWN)

    def is_others(self, path: str) -> bool:
        """Return whether a real path is where the earlier start keeps what it has written."""
        owners = self.owners()
        return owners.get(place_of(path, owners), OWN) != OWN

    def has_news_for(self, path: str) -> bool:
        """Return whether what the setup writes to a file is to stay, unless training has changed that."""
        return self.may_differ and not self.is_others(path)

    def spared(self, earlier: Mapping[str, int], saves: Collection[str]) -> dict[str, int]:
        """Return ``Sparing.until_ns`` for the rest of the run.

        Args:
            earlier: the same for the start that kept the state.
            saves: that start's saves. They stay its own even if it goes on and writes them again.
        """
        owners = self.owners()
        carried = {
            place: until_ns
            for path, until_ns in earlier.items()
            for place in (path, self.translated(path))
            if not place_of(place, owners) or (until_ns and not self._is_chosen(place))
        }
        inherited = [path for path in saves if self.is_others(path)]
        return carried | owners | dict.fromkeys(inherited, ALWAYS)

    def _is_chosen(self, path: str) -> bool:
        return bool(place_of(path, dict.fromkeys(self.places.named, OWN)))


class Trained(NamedTuple):
    """The evidence of which files a run's training has changed."""

    paths: Collection[str]
    """The files that it was seen to change."""
    began_ns: int
    ended_ns: int
    """The beginning of the last start's loop, and the state's moment. These show the work of writers that no hook sees."""

    def divide(self, files: Mapping[str, Stamp | None]) -> tuple[set[str], set[str]]:
        """Return the files that training has changed, and the others. A state without evidence has only the former."""
        ages = {path: old.modified_ns for path, old in files.items() if old and old.kind == FILE}
        changed = {
            path
            for path, modified_ns in ages.items()
            if path in self.paths
            or self.began_ns <= modified_ns <= self.ended_ns
            or not self.ended_ns
        }
        return changed, ages.keys() - changed
