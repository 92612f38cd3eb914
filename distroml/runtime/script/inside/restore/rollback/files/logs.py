"""Where a rank's logs end at a snapshot, and how all ranks together rewind them."""

from __future__ import annotations

import fcntl
import gc
import io
import itertools
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from gzip import GzipFile
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from distroml.runtime.script.inside.injected import streams
from distroml.runtime.script.inside.injected.in_place import log_queues
from distroml.runtime.script.inside.injected.workdir import open_files
from distroml.runtime.script.inside.injected.workdir.open_files import MAX_LOGS
from distroml.runtime.script.inside.state.logs import buffers, keeper
from distroml.runtime.script.inside.state.logs.ends import End

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.workdir.undo.recorder import Recorder

MAX_SEARCHED_FOR_LINKS = 1000
LAST_BYTES = 64
"""How much of a log's end the ranks compare, since hosts may have different files at one path."""
_FILE_TYPES = (io.FileIO, io.BufferedWriter, io.BufferedRandom, GzipFile, io.TextIOWrapper)
"""The types of file objects, each before those that may wrap it."""
_BUFFERED = (io.BufferedWriter, io.BufferedRandom)
_ENCODERS = {".bz2": "bz2", ".xz": "lzma", ".zip": "zipfile", ".tar": "tarfile"}


class Log(NamedTuple):
    """One rank's view of a log at a snapshot."""

    end: End
    """Its path is absolute, and it is exclusive if no thread still had lines to write."""
    is_alone: bool = False
    is_stream: bool = False
    """These two are only in the saved states of 0.5.0, and prove nothing."""


class RankLogs:
    """The logs of one process: the outputs that it keeps open, or appends to."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder, self._opened = recorder, recorder.opened
        self._queues, self._ends = log_queues.Queues(), keeper.Ends()
        self._consoles = streams.of_launcher()
        for entry in _links_in(recorder.folder):
            recorder.outputs.note_link(entry, os.path.realpath(entry))
        self._adopt_open_files()

    def flush(self) -> tuple[dict[str, buffers.Handle], list[str], bool]:
        """Flush all output. Return the open logs, the paths of all logs, and whether the writer threads have caught up."""
        are_drained = self._queues.drain()
        handles = buffers.flush(self._opened.files())
        events = map(self._opened.moved.followed, log_queues.event_files())
        paths = dict.fromkeys([*handles, *events, *reversed(self._opened.appended.copy())])
        return handles, list(filter(self._is_log, paths))[:MAX_LOGS], are_drained

    def capture(self) -> list[Log]:
        """Flush the logs, and return where they end."""
        handles, paths, are_drained = self.flush()
        logs = []
        for path in paths:
            with suppress(Exception):  # the script may have closed or removed it
                if not stat.S_ISREG((status := os.stat(path)).st_mode):
                    continue
                if path in handles:
                    self._recorder.count_appends(handles[path].file, path)
                end = self._ends.of(path, path, status, handles.get(path), has_tail=True)
                end = msgspec.structs.replace(end, is_exclusive=are_drained)
                logs.append(Log(end))
        self._ends.close_unused()
        return logs

    def _is_log(self, path: str) -> bool:
        return self._recorder.outputs.may_be_log(path) and _identity(path) not in self._consoles

    def _adopt_open_files(self) -> None:
        """Find the file objects that were opened before ``open`` was watched. The search is spared if there are none."""
        known = {open_files.number_of(file) for file, _ in self._opened.files()}
        unseen = {
            number: path for number, path in open_files.writers().items() if number not in known
        }
        logs = {number: path for number, path in unseen.items() if self._is_log(path)}
        files: list[Any] = (
            [item for item in gc.get_objects() if type(item) in _FILE_TYPES] if logs else []
        )
        for file in sorted(files, key=lambda file: _FILE_TYPES.index(type(file))):
            if path := logs.get(open_files.number_of(file)):
                self._opened.add(file, _ENCODERS.get(os.path.splitext(path)[1], ""))
                if type(file) in _BUFFERED and fcntl.fcntl(file, fcntl.F_GETFL) & os.O_APPEND:
                    self._recorder.count_appends(file, path)
        for number, stream in ((1, sys.__stdout__), (2, sys.__stderr__)):
            if number in logs and stream is not None:  # ``gc.freeze`` hides them from the search
                self._opened.add(stream, "")


def _links_in(folder: str) -> list[str]:
    with suppress(OSError), os.scandir(folder) as entries:
        first = itertools.islice(entries, MAX_SEARCHED_FOR_LINKS)
        return [entry.path for entry in first if entry.is_symlink()]
    return []


class Descriptors:
    """This process's descriptors for writing to outputs, as they are before a rollback."""

    def __init__(self, is_output: Callable[[str], bool]) -> None:
        self.paths = {
            number: path for number, path in open_files.writers().items() if is_output(path)
        }
        self._sizes = {number: _size(number) for number in self.paths}
        self._files = {number: _identity(number) for number in self.paths}
        self.reopened: dict[int, str] = {}

    def follow(self, followed: Callable[[str], str]) -> Iterator[str]:
        """Point each at the end of the file that has taken the place of its own. Yield a warning for each failure."""
        for number, path in self.paths.items():
            if _identity(number) != self._files[number]:
                continue  # another thread has closed it
            try:
                flags = fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
                if _identity(number) != _identity(path):
                    path = self.reopened[number] = followed(path)
                    other = os.open(path, flags | os.O_CREAT, 0o666)
                    os.dup2(other, number, os.get_inheritable(number))
                    os.close(other)
                elif flags & os.O_RDWR or _size(number) == self._sizes[number]:
                    continue
                os.lseek(number, 0, os.SEEK_END)
            except OSError as error:
                yield f"{path} could not be continued ({error.strerror})"


def common_size(path: str, ends: list[tuple[int, bytes]]) -> int:
    """Return the size of a log after all ranks had flushed it, given each rank's size and last bytes."""
    with suppress(OSError):
        for size, last in sorted(ends, reverse=True):
            if keeper.read(path, size - len(last), size) == last:
                return size
    return 0


def _size(descriptor: int) -> int:
    try:
        return os.fstat(descriptor).st_size
    except OSError:  # another thread has closed it
        return -1


def _identity(file: int | str) -> list[int]:
    try:
        return streams.identity(file)
    except OSError:
        return []
