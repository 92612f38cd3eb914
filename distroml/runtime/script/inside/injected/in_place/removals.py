"""Lets a replacement process remove a checkpoint that the lost process had already removed.

It repeats the lost step with that step's variables, and no undo log brings the file back under recovery in place.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os

from .. import callers, line
from ..hooks.table import IN_PLACE
from ..workdir import events
from ..workdir.save_files import names, unfollowed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ..workdir.events import Event

MAX_REMOVALS = 64
"""How many of its newest removals a rank lists."""


class Removals:
    """One rank's list of the saves that it has removed. The list is on its node, and outlives its processes.

    Args:
        directory: the program directory.
    """

    def __init__(self, directory: str, rank: str) -> None:
        self._path = os.path.normpath(os.path.join(directory, f"{line.ORIGINALS}.removed-{rank}"))
        self._removed: list[str] = []
        self._tree = os.sep * 2
        with contextlib.suppress(OSError, ValueError), callers.Unseen(), open(self._path) as file:
            self._removed = json.load(file)
        self._repeated = set(self._removed) if line.JOINS in os.environ else set()

    def install(self) -> None:
        events.subscribe(IN_PLACE, (events.REMOVE, events.REMOVE_TREE), self._removes, steers=True)

    def _removes(self, event: Event) -> str | None:
        name = os.sep.join(event.path.split(os.sep)[-2:])
        if not (names.suggests_state(name) or names.numbered(name)):
            return events.SKIP_ALIKE
        path = unfollowed(event.path)
        if not os.path.lexists(path):
            if path in self._repeated:
                self._repeated.remove(path)
                event.function = functools.partial(_unless_gone, event.function)
        elif not path.startswith(self._tree):
            self._tree = path + os.sep if event.kind == events.REMOVE_TREE else self._tree
            self._removed = [*self._removed, path][-MAX_REMOVALS:]
            with contextlib.suppress(OSError), callers.Unseen():
                with open(draft := f"{self._path}.{os.getpid()}", "w") as file:
                    json.dump(self._removed, file)
                os.replace(draft, self._path)
        return None


def _unless_gone(remove: Callable[..., None], /, *arguments: Any, **named: Any) -> None:
    with contextlib.suppress(FileNotFoundError):
        remove(*arguments, **named)
