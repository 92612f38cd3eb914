"""Decides from the lists of ``creations`` which files and folders are a run's own."""

from __future__ import annotations

import collections
import contextlib
import json
import os
import stat
from typing import NamedTuple

from ... import events
from .. import delegation
from .creations import ALIKE, MADE, SUFFIX, TOUCH_S

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from ..segments import Run
    from .creations import Row

LISTS, RECORDS = "made", "appends"
"""The folder for the lists in a run's directories, and the folder in a state directory that has one for each run."""
FOREVER = 2**63
MAX_READ_BY_EACH = 256
"""The number of lists in a directory, or of a run's entries in a folder, above which one process reads them for all."""
_SUMMARY = "summary"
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

    def crowded(self) -> set[bytes]:
        """Return the shapes of the folders in which the run has made many entries."""
        counts = collections.Counter(events.shape_of(os.path.dirname(path)) for path in self.made)
        return {shape for shape, count in counts.items() if count > MAX_READ_BY_EACH}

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
    attempt = f"{os.path.basename(run.directory)}-{generation}"
    lists = [
        listed._replace(until_ns=FOREVER)
        for directory in directories(run, folder)
        for listed in _lists_in(directory, generation, attempt)
    ]
    with contextlib.suppress(OSError):
        for name in os.listdir(os.path.join(state, RECORDS)) if state else ():
            if name != os.path.basename(run.directory):
                lists += _lists_in(os.path.join(state, RECORDS, name), FOREVER, attempt)
    return Ownership(lists)


def existing(owned: Ownership) -> Iterator[str]:
    """Yield the listed paths that are still there, and still the run's own.

    They are not sorted, so that the first comes soon even if the run has removed all of its early saves.
    """
    for path in owned.made:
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
    return alike + [(MADE, path, 0, 0) for path in sorted(existing(owned))]


def _lists_in(directory: str, before: int, attempt: str) -> list[Listed]:
    """Return a directory's lists of the generations before ``before``."""
    try:
        names = [name for name in os.listdir(directory) if name.endswith(SUFFIX)]
    except OSError:
        return []
    files = [os.path.join(directory, name) for name in names if int(name.split("-")[0]) < before]
    if len(files) <= MAX_READ_BY_EACH:
        return _read(files)
    summary = delegation.computed_once(
        os.path.join(directory, _SUMMARY), attempt, lambda: _read(files)
    )
    return [Listed(rows, until_ns) for rows, until_ns in summary]


def _read(files: Iterable[str]) -> list[Listed]:
    lists = []
    for path in files:
        with contextlib.suppress(OSError), open(path) as file:
            until_ns = os.fstat(file.fileno()).st_mtime_ns + _MARGIN_NS
            lists.append(Listed(list(_rows_in(file)), until_ns))
    return lists


def _rows_in(lines: Iterable[str]) -> Iterator[Row]:
    for text in lines:
        with contextlib.suppress(ValueError, TypeError):  # truncated by a crash
            kind, path, from_ns, to_ns = json.loads(text)
            yield kind, path, from_ns, to_ns
