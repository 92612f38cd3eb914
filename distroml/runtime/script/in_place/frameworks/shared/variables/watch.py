"""Between two walks: which variables may have changed, at little cost.

Nearly all that can be reached, such as the layers of a model, stays as it is. One comparison with copies shows that.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import Any

from distroml.runtime.script.in_place.frameworks.shared.variables.reachable import (
    Path,
    Reachable,
    Variable,
)
from distroml.runtime.script.in_place.frameworks.shared.variables.summaries import is_data, is_flat


class Watch:
    """Of one walk.

    Args:
        restless: the ids of the holders and containers that are known to change; it adds to them.
        is_due: whether a variable must be looked at in each step, even though its holder stays as it is.
    """

    def __init__(
        self, found: Reachable, restless: set[int], is_due: Callable[[Path, object], bool]
    ) -> None:
        self._found, self._restless = found, restless
        self._live: list[Any] = []
        self._copies: list[Any] = []
        self._owners: list[int] = []
        self._names: list[tuple[Any, frozenset[Any]]] = []
        self._variables: list[tuple[Path, Variable]] = []
        self._root_names = {
            name: set(one) for name, one in found.roots.items() if isinstance(one, dict)
        }
        of_roots = {
            id(found.roots[name]) for name in self._root_names
        }  # these may be made anew each time
        still = set()
        for holder in found.tables:
            table = vars(holder) if isinstance(holder, type) else holder
            if id(holder) in restless:
                self._names.append((table, frozenset(table)))
            elif id(holder) not in of_roots:
                still.add(id(holder))
                self._compare(holder, table, dict(table))
        for path, variable in found.variables.items():
            value = variable.value
            is_compared = (
                type(value) in (list, dict, set) and id(value) not in restless and is_flat(value)
            )
            if is_compared:
                self._compare(value, value, copy.deepcopy(value))
            if id(variable.holder) not in still or is_due(path, None if is_compared else value):
                self._variables.append((path, variable))

    def _compare(self, owner: object, live: Any, copied: Any) -> None:
        self._live.append(live)
        self._copies.append(copied)
        self._owners.append(id(owner))

    def values(self, roots: Mapping[str, Any]) -> list[tuple[Path, Any]] | None:
        """The present values of the variables that may have changed; None if it takes another walk to know them."""
        if not _are_equal(self._live, self._copies):
            pairs = zip(self._owners, self._live, self._copies, strict=True)
            self._restless.update(
                owner for owner, live, copied in pairs if not _are_equal([live], [copied])
            )
            return None
        if not self._has_same_roots(roots) or any(
            table.keys() != names for table, names in self._names
        ):
            return None
        values = []
        for path, variable in self._variables:
            try:
                is_of_root = len(path) == 2 and variable.holder is self._found.roots.get(
                    str(path[0])
                )
                value = roots[str(path[0])][variable.key] if is_of_root else variable.read()
            except (LookupError, ValueError):
                return None
            if value is not variable.value and not (is_data(value) and is_data(variable.value)):
                return None
            values.append((path, value))
        return values

    def _has_same_roots(self, roots: Mapping[str, Any]) -> bool:
        return roots.keys() == self._found.roots.keys() and all(
            one.keys() == self._root_names[name]
            if name in self._root_names
            else one is self._found.roots[name]
            for name, one in roots.items()
        )


def _are_equal(live: list[Any], copies: list[Any]) -> bool:
    try:
        return live == copies
    except Exception:  # a tensor has taken the place of another, or an object of any class
        return False
