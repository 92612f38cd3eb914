"""Decides from the lists of ``creations`` which files and folders are a run's own."""

from __future__ import annotations

import contextlib
import json
import os
import stat
from typing import NamedTuple

from ... import events
from .creations import ALIKE, MADE, SUFFIX, TOUCH_S

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from ..segments import Run
    from .creations import Row

LISTS, RECORDS = "made", "appends"
"""The folder for the lists in a run's directories, and the folder in a state directory that has one for each run."""
FOREVER = 2**63
_MARGIN_NS = round(2 * TOUCH_S * 1e9)


class Listed(NamedTuple):
    """One process's list, and the time until which its run may have written."""

    rows: list[Row]
    until_ns: int


class Ownership:
    """What a run has made, with the runs that it continues. Pure."""

    def __init__(self, lists: Iterable[Listed]) -> None:
        self.made: set[str] = set()
        self._until_ns: dict[str, int] = {}
        self.alike: dict[str, list[tuple[int, int]]] = {}
        for rows, until_ns in lists:
            for kind, path, from_ns, to_ns in rows:
                if kind == ALIKE:
                    self.alike.setdefault(path, []).append((from_ns, to_ns or until_ns))
                else:
                    self._until_ns[path] = max(until_ns, self._until_ns.get(path, 0))
                    self.made |= {path} if kind == MADE else set()

    def may_include(self, path: str) -> bool:
        return path in self.made or events.shape_of(path).decode() in self.alike

    def includes(self, path: str, status: os.stat_result) -> bool:
        """Return whether the run has made a real path, and nobody has written it since the run. A folder's entries do not count."""
        modified_ns, is_folder = status.st_mtime_ns, stat.S_ISDIR(status.st_mode)
        if path in self.made and (is_folder or modified_ns <= self._until_ns[path]):
            return True
        spans = self.alike.get(events.shape_of(path).decode(), ())
        return any(from_ns <= modified_ns <= to_ns for from_ns, to_ns in spans)


def directories(run: Run, folder: str) -> tuple[str, str]:
    """Return where a node keeps a run's lists, and where the other hosts find them in the working directory."""
    return os.path.join(run.own, LISTS), os.path.join(folder, run.name, LISTS)


def of_run(run: Run, folder: str, state: str, generation: int) -> Ownership:
    """Return what the starts before a generation have made. ``state`` is the state directory, or ""."""
    lists = [
        listed._replace(until_ns=FOREVER)
        for directory in directories(run, folder)
        for listed in _read(directory, range(generation))
    ]
    with contextlib.suppress(OSError):
        for name in os.listdir(os.path.join(state, RECORDS)) if state else ():
            if name != os.path.basename(run.directory):
                lists += _read(os.path.join(state, RECORDS, name), range(FOREVER))
    return Ownership(lists)


def made_in(run: Run, folder: str, generation: int) -> set[str]:
    """Return the paths that the ranks of one generation have made so far."""
    only = range(generation, generation + 1)
    found = (_read(directory, only) for directory in directories(run, folder))
    return Ownership(listed for lists in found for listed in lists).made


def existing(owned: Ownership) -> Iterator[str]:
    """Yield the listed paths that are still there, and still the run's own, each folder before its entries."""
    for path in sorted(owned.made):
        with contextlib.suppress(OSError):
            if owned.includes(path, os.lstat(path)):
                yield path


def inherited(owned: Ownership) -> list[Row]:
    """Return the rows with which a continued run takes over the files of the earlier ones, whose lists do not stay."""
    spans = [
        (shape, min(found)[0], max(to_ns for _, to_ns in found))
        for shape, found in owned.alike.items()
    ]
    alike = [(ALIKE, shape, from_ns, to_ns % FOREVER) for shape, from_ns, to_ns in spans]
    return alike + [(MADE, path, 0, 0) for path in existing(owned)]


def _read(directory: str, generations: range) -> list[Listed]:
    lists = []
    with contextlib.suppress(OSError):
        for name in os.listdir(directory):
            if name.endswith(SUFFIX) and int(name.partition("-")[0]) in generations:
                with open(os.path.join(directory, name)) as file:
                    until_ns = os.fstat(file.fileno()).st_mtime_ns + _MARGIN_NS
                    lists.append(Listed(list(_rows_in(file)), until_ns))
    return lists


def _rows_in(lines: Iterable[str]) -> Iterator[Row]:
    for text in lines:
        with contextlib.suppress(ValueError, TypeError):  # truncated by a crash
            kind, path, from_ns, to_ns = json.loads(text)
            yield kind, path, from_ns, to_ns
