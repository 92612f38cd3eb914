"""Lists the hooks that are active in this process, for ``distroml-run --list-hooks``."""

from __future__ import annotations

import os

from .features import OBSERVES, STEERS, say
from .table import FEATURES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    Row = tuple[str, str, str]
    """A hook's feature, role and target."""


def active() -> list[Row]:
    """Return the hooks that are in place, each once, in the table's order."""
    return [
        (name, role, target)
        for name, feature in FEATURES.items()
        for (role, target), count in sorted(feature.installed.copy().items())
        if count and (role == STEERS or not feature.failure)
    ]


class Listing:
    """The printer of the list. Hooks arrive with the libraries that a script uses, so it prints more than once."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._shown: set[Row] | None = None

    def show(self, moment: str) -> None:
        """Print the hooks that have not been printed yet, and at first the features that are off."""
        if os.getpid() != self._pid or os.environ.get("LOCAL_RANK", "0") != "0":
            return
        rank, rows = os.environ.get("RANK", "0"), active()
        if self._shown is None:
            off = ", ".join(name for name, feature in FEATURES.items() if not feature.is_on)
            title = f"rank {rank} has {len(rows)} hooks {moment}" + (off and f" (off: {off})")
            say("\n".join([title, *_lines(rows)]))
        elif added := [row for row in rows if row not in self._shown]:
            say("\n".join([f"rank {rank} has {len(added)} more hooks {moment}", *_lines(added)]))
        self._shown = {*(self._shown or ()), *rows}


def _lines(rows: Iterable[Row]) -> list[str]:
    width = max(map(len, FEATURES))
    return [
        f"distroml:   {name:{width}}  {role:{len(OBSERVES)}}  {target}"
        for name, role, target in rows
    ]
