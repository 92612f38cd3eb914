"""Finds the TensorBoard files in a run's folder and follows them for scalars."""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

from distroml.runtime.control.messages import MAX_METRIC_NAME_CHARS
from distroml.runtime.script.worker.progress.metrics import Reading
from distroml.runtime.script.worker.progress.metrics.event_format import (
    Damaged,
    Event,
    body_size,
    decode_event,
)
from distroml.runtime.script.worker.progress.metrics.pending import PendingValues
from distroml.runtime.storage.tfrecords import HEADER

MAX_ENTRIES = 500
"""Directory entries that one call examines; the search of a larger folder continues in the next."""
MAX_RECORDS = 1000
"""The maximum number of records that one call reads."""
FINAL_FACTOR = 100
"""The factor by which the final call may exceed ``MAX_ENTRIES`` and ``MAX_RECORDS``."""
MAX_RECORD_BYTES = 16 * 1024
"""The size above which a record is skipped unread, because it holds an image or a graph."""
MAX_FILES = 128
MAX_TAGS = 1024
MTIME_SLACK_S = 2.0
"""The tolerance for modification times, which file systems round."""


class EventReader:
    """A reader of the TensorBoard scalars written below ``folder`` from now on. Creating it does no I/O.

    Args:
        known: returns the files to read, or None to search the folder.
    """

    def __init__(
        self, folder: Path | str, known: Callable[[], list[str] | None] = lambda: None
    ) -> None:
        self._folder, self._known = Path(folder), known
        self._since = time.time()
        self._search = _entries(self._folder)
        self._offsets: dict[Path, int] = {}
        self._first_directory: dict[str, Path] = {}
        """The directory in which each tag was first seen."""

    def read(self, *, final: bool = False) -> list[Reading]:
        """Return new scalars in file order. Pass ``final`` after the script exits, to rescan with higher limits."""
        factor = FINAL_FACTOR if final else 1
        if final:
            self._search = _entries(self._folder)
        self._find_files(MAX_ENTRIES * factor)
        pending = PendingValues()
        for directory, event in islice(self._new_records(), MAX_RECORDS * factor):
            if event is not None and event.wall_time >= self._since:
                for name, value in self._named(event, directory):
                    pending.add(event.step, name, value)
        return [Reading(record.step, record.values) for record in pending.records(0.0)]

    def _find_files(self, limit: int) -> None:
        if (known := self._known()) is not None:
            for path in known:
                if len(self._offsets) < MAX_FILES:
                    self._offsets.setdefault(Path(path), 0)
            return
        entries = list(islice(self._search, limit))
        if len(entries) < limit:
            self._search = _entries(self._folder)
        for entry in entries:
            if ".tfevents." in entry.name and len(self._offsets) < MAX_FILES:
                with contextlib.suppress(OSError):
                    if entry.is_file() and entry.stat().st_mtime >= self._since - MTIME_SLACK_S:
                        self._offsets.setdefault(Path(entry.path), 0)

    def _new_records(self) -> Iterator[tuple[Path, Event | None]]:
        for path in sorted(self._offsets):
            # After a damaged header no record can be found: the file stays where it is.
            with contextlib.suppress(OSError, Damaged):
                for end, event in _records(path, self._offsets[path]):
                    self._offsets[path] = end
                    yield path.parent, event

    def _named(self, event: Event, directory: Path) -> Iterator[tuple[str, float]]:
        """Yield an event's scalars by name, prefixing the directory if the tag was first seen in another.

        Keras and ``add_scalars`` write one tag to several directories, as separate curves that must not be mixed.
        """
        for tag, number in event.scalars.items():
            if tag in self._first_directory or len(self._first_directory) < MAX_TAGS:
                is_first = self._first_directory.setdefault(tag, directory) == directory
                name = tag if is_first else f"{directory.name}/{tag}"
                yield name[:MAX_METRIC_NAME_CHARS].encode(errors="replace").decode(), number


def _records(path: Path, offset: int) -> Iterator[tuple[int, Event | None]]:
    """Yield the end offset and the event of each complete record after ``offset``."""
    size = path.stat().st_size
    if size <= offset:
        return
    with path.open("rb") as file:
        file.seek(offset)
        while len(header := file.read(HEADER.size)) == HEADER.size:
            length = body_size(header)
            end = file.tell() + length
            if end > size:
                return
            event = None
            if length <= MAX_RECORD_BYTES:
                with contextlib.suppress(Damaged):
                    event = decode_event(file.read(length))
            file.seek(end)
            yield end, event


def _entries(folder: Path) -> Iterator[os.DirEntry[str]]:
    """Yield all entries below a folder, breadth first. Symlinks are not followed, as they lead to datasets."""
    directories = deque([str(folder)])
    while directories:
        with contextlib.suppress(OSError), os.scandir(directories.popleft()) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    directories.append(entry.path)
                yield entry
