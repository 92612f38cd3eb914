"""Decides which paths a second setup does not see: those of earlier starts that no rank has made again.

A rank's file calls do not grow with the number of ranks. One listing shows what all have made again, since each leaves marks.
In a folder with the files of many ranks, one process examines the entries, and the others trust its survey.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import stat
import time

from .... import callers, line
from ....hooks.features import say
from ... import events
from ...moved import ancestry
from .. import delegation
from . import ownership

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from ..recorder import Recorder


class HiddenPaths:
    """One process's answers for real paths. Its file calls must not pass through the hooks."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder, self._generation = recorder, recorder.generation
        self._began_ns = time.clock_gettime_ns(line.FILE_CLOCK)
        self._owned = recorder.owned()
        self._crowded = self._owned.crowded()
        self._surveys: dict[str, frozenset[str]] = {}
        self._marked: set[str] = set()
        self._has_explained = False
        recorder.creations.before_making = self._mark

    def includes(self, path: str, *, trusts_surveys: bool = True) -> bool:
        return (
            self._is_candidate(path)
            and self._mark_of(path) not in self._marks()
            and self._is_untouched(path, self._surveyed if trusts_surveys else lambda folder: ())
        )

    def among_entries(self, folder: str) -> Callable[[str], bool]:
        """Return ``includes`` for the names in one listing of a folder."""
        marks = functools.lru_cache(None)(self._marks)

        def includes(name: str) -> bool:
            path = os.path.join(folder, name)
            if not self._is_candidate(path) or self._mark_of(path) in marks():
                return False
            return name in self._surveyed(folder) or self._is_untouched(path, self._surveyed)

        return includes

    def _is_candidate(self, path: str) -> bool:
        return self._owned.may_include(path) and self._recorder.outputs.includes(path)

    def _is_untouched(self, path: str, surveyed: Callable[[str], Collection[str]]) -> bool:
        """Return whether a path and all below it are the run's own, and older than this process."""
        try:
            status = os.lstat(path)
            is_folder = stat.S_ISDIR(status.st_mode)
            if status.st_mtime_ns >= self._began_ns and not is_folder:
                return False
            if not self._owned.includes(path, status):
                self._explain(path)
                return False
            names = os.listdir(path) if is_folder else ()
        except OSError:
            return False
        return all(
            name in surveyed(path) or self._is_untouched(os.path.join(path, name), surveyed)
            for name in names
        )

    def _surveyed(self, folder: str) -> Collection[str]:
        """Return the entries of a crowded folder that one process has found untouched, and none for another folder."""
        if folder not in self._surveys and events.shape_of(folder) in self._crowded:
            self._surveys[folder] = frozenset()
            with contextlib.suppress(OSError):
                self._surveys[folder] = frozenset(self._share_survey(folder))
        return self._surveys.get(folder, ())

    def _share_survey(self, folder: str) -> Collection[str]:
        def survey() -> list[str]:
            paths = (os.path.join(folder, name) for name in os.listdir(folder))
            own = filter(self._owned.may_include, paths)
            return [
                os.path.basename(path) for path in own if self._is_untouched(path, self._surveyed)
            ]

        # On the folder's file system, since another host may have a different folder at this path.
        run = self._recorder.run
        root = os.path.join(self._recorder.aside.place_for(os.path.join(folder, "any")), run.name)
        run.add_root(root)
        os.makedirs(directory := os.path.join(root, ownership.LISTS), exist_ok=True)
        file = os.path.join(directory, _digest(folder))
        names: list[str] = delegation.computed_once(file, str(self._generation), survey)
        return names

    def _mark(self, made: str) -> None:
        """Tell all ranks that a path is no longer hidden, and neither are the folders above it."""
        for path in set(filter(self._owned.may_include, ancestry(made))) - self._marked:
            self._marked.add(path)
            for directory in self._recorder.lists:
                with callers.Unseen(), contextlib.suppress(OSError):
                    os.makedirs(directory, exist_ok=True)
                    mark = os.path.join(directory, self._mark_of(path))
                    os.close(os.open(mark, os.O_CREAT, 0o666))

    def _marks(self) -> set[str]:
        names: set[str] = set()
        for directory in self._recorder.lists:
            with contextlib.suppress(OSError):
                names.update(os.listdir(directory))
        return names

    def _mark_of(self, path: str) -> str:
        return f"{self._generation}-{_digest(path)}.again"

    def _explain(self, path: str) -> None:
        if not self._has_explained:
            self._has_explained = True
            name = path.replace(self._recorder.folder + os.sep, "")
            say(f"{name} and its folder are not hidden, since it is not provably the run's own")


def _digest(path: str) -> str:
    return hashlib.blake2b(os.fsencode(path), digest_size=16).hexdigest()
