"""Hides the undo log, and what it has set aside, from a script's listings. Scripts take every entry beside a save for one."""

from __future__ import annotations

import os

from ....hooks.table import UNDO

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


class Hiding:
    """The names that ``os.listdir`` and ``os.scandir`` leave out."""

    def __init__(self) -> None:
        self._names: set[str | bytes] = set()

    def hide(self, name: str) -> None:
        self._names.update((name, os.fsencode(name)))

    def show(self, name: str) -> None:
        self._names.difference_update((name, os.fsencode(name)))

    def install(self) -> None:
        names = self._names

        def listdir(call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
            return [entry for entry in call(*arguments, **named) if entry not in names]

        def scandir(call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
            return _Entries(call(*arguments, **named), names)

        for around in (listdir, scandir):
            UNDO.steer(os, around.__name__, around)


class _Entries:
    """The iterator of ``os.scandir``, without the entries that have one of ``names``."""

    def __init__(self, entries: Any, names: set[str | bytes]) -> None:
        self._entries, self._names, self.close = entries, names, entries.close

    def __iter__(self) -> _Entries:
        return self

    def __next__(self) -> Any:
        while (entry := next(self._entries)).name in self._names:
            pass
        return entry

    def __enter__(self) -> _Entries:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
