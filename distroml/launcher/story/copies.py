"""Writes a run's record to each of its places, so that a place that is full or hangs never holds the run up."""

from __future__ import annotations

import contextlib
import os
import shlex
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from distroml.cli import scratch
from distroml.cli.report.record import places
from distroml.cli.report.record.format import Name, name_in
from distroml.cli.report.record.places import RECORDS
from distroml.cli.report.verdicts import wrapped
from distroml.launcher.console import COLUMNS, tell

if TYPE_CHECKING:
    from distroml.runtime.storage.stores.interface import CheckpointStore

PATIENCE_S: Final = 5.0
"""How long a write to a place that the command line names may delay the exit."""
HOME_PATIENCE_S: Final = 1.5
HUNG_S: Final = 30.0
"""The time after which a write counts as failed while the run goes on."""
MAX_IN_BUCKET: Final = 20_000
"""The number of records above which a bucket is pruned. Their sizes would cost a request each, and most are short."""
BUCKET_GAP_S: Final = 1.1
"""The pause between two writes to a bucket, some of which allow one per second and name."""
MAX_PROBED_PER_RUN: Final = 16
"""The files of another run that are looked at to see whether it goes on."""
_NO_RESPONSE: Final = "it does not respond"


class Place(NamedTuple):
    """A folder or bucket for the record."""

    where: str
    """The absolute path of the record's folder, or the URL of its store."""
    write: Callable[[Name, bytes], str | None]
    """Writes the record, and returns the argument with which ``distroml report`` finds it, which may be empty."""
    prune: Callable[[], None] = lambda: None
    gap_s: float = 0.0
    """The pause after each write."""


def in_logs(log_dir: str, root: Path) -> Place:
    """Return the place in this launcher's folder of a ``--log-dir``."""

    def write(name: Name, data: bytes) -> str:
        places.write(root / str(name), data)
        with os.scandir(root.parent) as entries:
            is_alone = all(entry.name == root.name for entry in entries)
        return log_dir if is_alone else os.path.join(log_dir, root.name)

    return Place(str(root), write)


def in_state(given: str, place: str, store: CheckpointStore) -> Place:
    """Return the place in a state directory, apart from all that its lease and its states use."""
    shown = os.path.expanduser(given)

    def put(name: Name, data: bytes) -> str:
        store.put_latest(f"{RECORDS}/{name}", data)
        return shown

    def prune_bucket() -> None:
        paths = sorted(store.list(RECORDS), reverse=True)
        runs = {path: name.run for path in paths if (name := name_in(path[len(RECORDS) + 1 :]))}
        bounds = places.Bounds(places.IN_STATE.runs, MAX_IN_BUCKET)
        surplus = places.surplus(((run, 1) for run in runs.values()), bounds)
        for path in (path for path, run in runs.items() if run in surplus):
            store.delete(path)

    if not isinstance(root := getattr(store, "root", None), Path):
        return Place(place, put, prune_bucket, BUCKET_GAP_S)
    folder = root / RECORDS

    def write(name: Name, data: bytes) -> str:
        folder.mkdir(exist_ok=True)  # colleagues who share the state may continue it
        places.write(folder / str(name), data)
        return shown

    return Place(str(folder), write, lambda: places.prune(folder, places.IN_STATE, time.time()))


class Copies:
    """The copies of one launcher's record: one in each named place, or else one in the user's folder.

    The user's folder takes over once all named places have failed, and always learns where the last run's record is.

    Args:
        is_large: whether the run may have many hosts. A launcher then lists no folder, unless it is the one to prune it.
    """

    def __init__(
        self, name: Name, named: list[Place], environ: Mapping[str, str], *, is_large: bool = False
    ) -> None:
        self._is_large, self._is_keeper = is_large, False
        if drill := environ.get(scratch.MARK):  # a rehearsal is not the user's last run
            environ = {"XDG_STATE_HOME": drill}
        self._environ, self._started_at = environ, time.time()
        self._last = places.Last(run=name.run, places=[place.where for place in named])
        self._data, self._needs_home, self._has_said = b"", not named, False
        self._is_last_due = True
        self._lock = threading.Lock()
        self._named = [
            _Writer(place, name, PATIENCE_S, self._review, lambda: self._is_keeper)
            for place in named
        ]
        folder = places.home(environ) / RECORDS
        home = Place(str(folder), self._write_home, partial(self._prune_home, folder, name))
        self._home = _Writer(home, name, HOME_PATIENCE_S, self._review, lambda: True)

    def put(self, data: bytes, *, is_whole: bool = True) -> None:
        """Have the record written soon. The few hosts with a whole one prune the named places, which all hosts share."""
        with self._lock:
            self._data, self._is_keeper = data, is_whole
            for writer in self._named:
                writer.put(data)
            if self._needs_home or self._is_last_due:
                self._home.put(data if self._needs_home else b"")
        self._review()

    def close(self, data: bytes, *, is_whole: bool = True) -> None:
        """Write the record for the last time, and wait for the places that respond."""
        self._is_last_due = True
        self.put(data, is_whole=is_whole)
        for writer in (*self._named, self._home):
            writer.wait()
            self._review()

    def hint(self) -> str:
        """Return the command that reports on this run, or nothing if no place has its current record."""
        for writer in (*self._named, *[self._home][: self._needs_home]):
            if writer.found_by is not None and not writer.problem():
                return shlex.join(["distroml", "report", *filter(None, [writer.found_by])])
        return ""

    def _review(self) -> None:
        """Turn to the user's folder if need be, and say once that a place has failed."""
        with self._lock:
            if not self._needs_home and all(writer.problem() for writer in self._named):
                self._needs_home = True
                self._home.put(self._data)
            used = self._named or [self._home]
            if self._has_said or not (failed := [writer for writer in used if writer.problem()]):
                return
            self._has_said = True
        advice = "" if self._named else "; --log-dir or XDG_STATE_HOME names another folder"
        text = f"the run's record cannot be written to {failed[0].where} ({failed[0].problem()}){advice}"  # fmt: skip
        tell(wrapped(text, COLUMNS))

    def _write_home(self, name: Name, data: bytes) -> str | None:
        folder = places.make_home(self._environ) / RECORDS
        if data:
            places.write(folder / str(name), data)
        if self._is_last_due:
            places.write(folder / places.LAST, msgspec.json.encode(self._last))
            self._is_last_due = False
        if not data:
            return None
        return name.run if self._is_large or self._has_neighbour(folder, name) else ""

    def _has_neighbour(self, folder: Path, name: Name) -> bool:
        """Return whether another run has written since this one began, and so may soon be "the last run"."""
        probed = Counter({name.run: MAX_PROBED_PER_RUN})
        for path, other in places.records_in(folder).items():
            probed[other.run] += 1
            with contextlib.suppress(FileNotFoundError):
                is_due = probed[other.run] <= MAX_PROBED_PER_RUN
                if is_due and path.stat().st_mtime > self._started_at:
                    return True
        return False

    def _prune_home(self, folder: Path, name: Name) -> None:
        if not self._is_large or places.claim_pruning(folder, name.run):
            places.prune(folder, places.IN_HOME, time.time())


class _Writer:
    """A thread that writes the newest of the records that it is given to one place.

    Args:
        on_failure: is called in that thread.
        may_prune: returns whether this launcher is one that prunes the place, which it does once.
    """

    def __init__(
        self,
        place: Place,
        name: Name,
        patience_s: float,
        on_failure: Callable[[], None],
        may_prune: Callable[[], bool],
    ) -> None:
        self._may_prune = may_prune
        self._place, self._name, self._patience_s = place, name, patience_s
        self._on_failure, self.where = on_failure, place.where
        self.found_by: str | None = None
        """What the last successful write has returned."""
        self._error = ""
        self._due: bytes | None = None
        self._busy_since_s: float | None = None
        self._changed = threading.Condition()
        threading.Thread(target=self._work_off, name="record-writer", daemon=True).start()

    def put(self, data: bytes) -> None:
        with self._changed:
            self._due = data
            if self._busy_since_s is None:
                self._busy_since_s = time.monotonic()
            self._changed.notify_all()

    def wait(self) -> None:
        """Block until all is written, but not for a write that has used up its time."""
        with self._changed:
            while self._busy_since_s is not None:
                if (left_s := self._busy_since_s + self._patience_s - time.monotonic()) <= 0:
                    self._error = _NO_RESPONSE
                    return
                self._changed.wait(left_s)

    def problem(self) -> str:
        """Return why the place lacks the current record, if it does."""
        since_s = self._busy_since_s
        is_hung = since_s is not None and time.monotonic() - since_s > HUNG_S
        return _NO_RESPONSE if is_hung else self._error

    def _work_off(self) -> None:
        has_pruned = False
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._due is not None)
                data, self._due = self._due or b"", None
            try:
                self.found_by, self._error = self._place.write(self._name, data), ""
            except Exception as error:  # a bucket's library may raise anything
                self._error = (getattr(error, "strerror", None) or str(error) or repr(error)).rstrip(".")  # fmt: skip
                self._on_failure()
            if not has_pruned and self._may_prune():
                has_pruned = True
                with contextlib.suppress(Exception):  # the next run prunes too
                    self._place.prune()
            with self._changed:
                self._busy_since_s = None if self._due is None else time.monotonic()
                self._changed.notify_all()
            time.sleep(self._place.gap_s)
