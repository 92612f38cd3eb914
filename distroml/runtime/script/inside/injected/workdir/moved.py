"""Leads a script from the dated paths that its restart has made to the first start's, into which a rollback has merged them."""

from __future__ import annotations

import os

from .. import callers
from ..hooks.table import UNDO
from . import events

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from typing import Any

    from .events import Event, Subscription


class Moved:
    """The real paths that the ranks' restarts have made and removed, each with the one that takes its place.

    A pair applies only if this host has that second path. Every rank may have a pair, so that is looked up at its first use.
    """

    def __init__(self) -> None:
        self._pairs: dict[str, str] = {}
        self._names: set[str] = set()
        self._applies: dict[str, bool] = {}
        self._redirection: Subscription | None = None

    def __bool__(self) -> bool:
        return bool(self._pairs)

    def add(self, pairs: Mapping[str, str], own: Iterable[str]) -> None:
        """Take new pairs, and look up those of this process's ``own`` paths before the script can remove anything."""
        self._pairs.update(pairs)
        self._names.update(map(os.path.basename, pairs))
        for new in pairs:
            self._applies.pop(new, None)
        for path in own:
            self.around(path)

    def around(self, path: str) -> list[tuple[str, str]]:
        """Return the pairs for a real path and for the folders above it, outermost first."""
        return [(new, self._pairs[new]) for new in ancestry(path) if self._has_moved(new)]

    def followed(self, path: str) -> str:
        """Return where a real path leads."""
        return moved_path(path, dict(self.around(path)))

    def real_path_in(self, given: Any) -> str:
        """Return the real path of ``given`` if it is in what has moved, and else "". Other names cost no I/O."""
        path = os.fsdecode(given)
        if self._names.isdisjoint(path.split(os.sep)):
            return ""
        path = os.path.realpath(path)
        return path if self.around(path) else ""

    def redirect_calls(self) -> None:
        """Lead the script's ``open`` and ``os.stat`` from what has moved to the path that it has now.

        The two must agree, or a script would begin anew a log that it has not found. A folder is not found, so that the
        script makes it, and so gets a link that native code follows too.
        """

        def look_up(call: Callable[..., Any], /, path: Any, *more: Any, **named: Any) -> Any:
            try:
                return call(path, *more, **named)
            except FileNotFoundError:
                if callers.is_own_work() or named.get("dir_fd") is not None:
                    raise
                with callers.Unseen():
                    real = self.real_path_in(path)
                    old = self.followed(real)
                    if not real or self._stays(real) or not os.path.isfile(old):
                        raise
            return call(old, *more, **named)

        def redirect(event: Event) -> None:
            path = self.real_path_in(event.path) if event.mode else ""
            if path and not self._stays(path):
                event.instead = event.path = self.followed(path)

        if self._redirection is None:
            UNDO.steer(os, "stat", look_up)
            self._redirection = events.subscribe(
                UNDO, [events.READ, events.WRITE], redirect, steers=True, is_first=True
            )

    def _has_moved(self, path: str) -> bool:
        if path in self._pairs and path not in self._applies:
            with callers.Unseen():
                self._applies[path] = os.path.exists(self._pairs[path])
        return self._applies.get(path, False)

    def _stays(self, path: str) -> bool:
        """Return whether a path in what has moved exists, or its folder has been left where it is, as a cache is."""
        folder = os.path.dirname(path)
        is_left = not (self._has_moved(path) or self._has_moved(folder)) and os.path.isdir(folder)
        return is_left or os.path.lexists(path)


def moved_path(path: str, moved: Mapping[str, str]) -> str:
    """Return where the real path ``path`` leads, given the files and folders that have moved."""
    for new in sorted(moved, key=len, reverse=True):
        if f"{path}/".startswith(f"{new}/"):
            return moved[new] + path[len(new) :]
    return path


def ancestry(path: str) -> list[str]:
    """Return the folders above an absolute path from the outermost on, and then the path."""
    names = path.split(os.sep)
    return [os.sep.join(names[:count]) for count in range(2, len(names) + 1)]
