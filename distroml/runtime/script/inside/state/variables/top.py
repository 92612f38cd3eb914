"""Decides whether a restart gets a value that cannot be copied by running the top of the interrupted round again."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping

from distroml.runtime.script.inside.state.variables.entries import Entry
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.search import Found, Path, Variable

Homes = Mapping[int, Path]
"""The path of each object of a scan, by its id."""


class Top:
    """What the tops of a script's rounds have made."""

    def __init__(self) -> None:
        self._made: dict[Path, tuple[Path, Callable[[], object]]] = {}
        """The values that the top of a later round has made, each with the new object that has it."""

    def dated(
        self, entry: Entry, last: Entry | None, variable: Variable, before: Homes, found: Found
    ) -> Entry:
        """Return the entry of a value that cannot be copied, and that the top of a round has changed.

        A restart makes a new object again, such as a progress bar. It cannot repeat what an older one has computed, as a
        simulator does, since that depends on all earlier rounds or on the clock.
        """
        path, value = variable.path, variable.value
        holders = [(path[:end], found.owners.get(path[:end])) for end in range(2, len(path))]
        for home, holder in holders if variable.in_library else (*holders, (path, value)):
            if id(holder) not in before and info_of(type(holder)).base is not tuple:
                if entry.origin != "training":
                    return entry
                self._made[path] = home, _weakly(holder)
                return entry._replace(origin="setup")
        is_computed = type(value) is float or info_of(type(value)).kind == "array"
        if variable.in_library and is_computed and last is not None and entry.origin == "setup":
            return entry._replace(origin="training")
        return entry

    def leftovers(self, entries: Mapping[Path, Entry], before: Homes, now: Homes) -> Iterator[Path]:
        """Yield what the top of an earlier round has made and this one has not, so that a restart would lack it."""
        for path, (home, reference) in [*self._made.items()]:
            holder = reference()
            if path not in entries or not entries[path].obstacle:
                del self._made[path]
            elif holder is not None and before.get(id(holder)) == now.get(id(holder)) == home:
                del self._made[path]
                yield path


def _weakly(value: object) -> Callable[[], object]:
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: None
