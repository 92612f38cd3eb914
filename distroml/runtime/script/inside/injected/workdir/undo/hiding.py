"""Hides the root of the undo log from a script's listings. It may lie beside saves, and scripts take every entry there for one."""

from __future__ import annotations

import os

from ...hooks.wrappers import Builtin

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


def install(name: str) -> None:
    """Leave entries with this name out of ``os.listdir`` and ``os.scandir``."""
    names = (name, os.fsencode(name))

    def listdir(call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        return [entry for entry in call(*arguments, **named) if entry not in names]

    def scandir(call: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        return _Entries(call(*arguments, **named), names)

    for around in (listdir, scandir):
        setattr(os, around.__name__, Builtin(getattr(os, around.__name__), around))


class _Entries:
    """The iterator of ``os.scandir``, without the entries that have one of ``names``."""

    def __init__(self, entries: Any, names: tuple[str, bytes]) -> None:
        self._entries, self._names, self.close = entries, names, entries.close

    def __iter__(self) -> _Entries:
        return self

    def __next__(self) -> Any:
        entry = next(self._entries)
        return next(self._entries) if entry.name in self._names else entry

    def __enter__(self) -> _Entries:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
