"""Hides the undo log, and what it has set aside, from a script's listings. Scripts take every entry beside a save for one."""

from __future__ import annotations

import os

from ....hooks.table import UNDO

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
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
            found = call(*arguments, **named)
            return Entries(filter(lambda entry: entry.name not in names, found), found.close)

        for around in (listdir, scandir):
            UNDO.steer(os, around.__name__, around)


class Entries:
    """An iterator such as that of ``os.scandir``. ``close`` frees what ``entries`` come from."""

    def __init__(self, entries: Iterable[Any], close: Callable[[], object] = bool) -> None:
        self._entries, self._close = iter(entries), close

    def __iter__(self) -> Entries:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> Entries:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())
        self._close()
