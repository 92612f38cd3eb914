"""Recording where a rank's log files end at each step boundary, and rewinding them in a replacement process."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected import streams
from distroml.runtime.script.inside.injected.in_place.log_queues import Queues
from distroml.runtime.script.inside.injected.workdir.open_files import MAX_LOGS, OpenFiles
from distroml.runtime.script.inside.state.logs import buffers
from distroml.runtime.script.inside.state.logs.buffers import Handle
from distroml.runtime.script.inside.state.logs.claims import Claims, FirstAppend
from distroml.runtime.script.inside.state.logs.ends import TAIL_BYTES, End, Repair, repair


class Logs:
    """A tracker of one rank's log files: those open for writing between steps, and those it appends to.

    Its ``state_dict`` is part of the ``Note`` that the rank sends to its peers.
    """

    def __init__(self, opened: OpenFiles, rank: int) -> None:
        self._opened, self._rank, self._pid = opened, rank, os.getpid()
        self._folder = os.path.realpath(opened.working_directory()) + os.sep
        self._claims, self._queues = Claims(opened.claims, rank), Queues()
        self._run, self._boundary = os.urandom(8), 0
        self._ends: list[End] = []
        self._reader = Ends()
        self._consoles = streams.of_launcher()
        """The launcher's output files, which are not treated as logs.

        All ranks of a host share their file offset, so rewinding it would overwrite lines.
        """
        self.were_rewound = False
        """Whether a log was rewound, so that replayed steps must write their lines again."""
        for stream in (sys.__stdout__, sys.__stderr__):  # a shell may have redirected them
            if any(path.startswith(self._folder) for path in buffers.flush([(stream, "")])):
                opened.add(stream, "")

    @classmethod
    def of_this_process(cls, rank: int) -> Logs | None:
        """Create the log tracker for this process, or return None if it was not started by a worker."""
        opened = getattr(sys.modules.get("_distroml_inside.workdir.open_files"), "current", None)
        return None if opened is None else cls(opened, rank)

    def state_dict(self) -> bytes:
        return msgspec.msgpack.encode((self._run, self._boundary, self._ends))

    def load_state_dict(self, state: bytes) -> None:
        state_type = tuple[bytes, int, list[End]]
        self._run, self._boundary, self._ends = decode_msgpack(state, type=state_type)

    def flush(self) -> tuple[dict[str, Handle], bool]:
        """Flush buffered output. Return the open logs, and whether the writer threads have caught up."""
        are_drained = self._queues.drain()
        return buffers.flush(self._opened.files()), are_drained

    def pass_boundary(self) -> None:
        """Flush the logs at a step boundary, and record where each ends."""
        handles, are_drained = self.flush()
        appended = self._opened.appended.copy()
        self._opened.before_first_append = self._claim_first_append
        self._boundary, self._ends = self._boundary + 1, []
        for path in list(dict.fromkeys([*handles, *reversed(appended)]))[:MAX_LOGS]:
            follows_steps = are_drained and (appended.get(path, True) or ".tfevents." in path)
            with suppress(Exception):  # the script may have closed or removed it
                path.encode()  # a Note can only carry UTF-8 paths
                if self._consoles and streams.identity(path) in self._consoles:
                    continue
                status = os.stat(path)
                # Libraries keep empty files open elsewhere, as locks.
                if stat.S_ISREG(status.st_mode) and (status.st_size or self._is_inside(path)):
                    self._ends.append(self._end_of(path, status, handles.get(path), follows_steps))
        self._reader.close_unused()

    def rewind_and_warn(self) -> None:
        """Rewind the logs, and warn in the job's log about each that cannot be restored exactly."""
        for warning in self.rewind():
            say(f"distroml: {warning}")

    def rewind(self) -> Iterator[str]:
        """Rewind the logs to the loaded positions. Yield a warning for each that cannot be restored exactly."""
        self._opened.shared.end()
        handles, _ = self.flush()
        known = {end.path for end in self._ends}
        first_appends = self._claims.first_appends(self._run, self._boundary)
        later = [
            (append.end, append.existed) for append in first_appends if append.end.path not in known
        ]
        for end, existed in [*((end, True) for end in self._ends), *later]:
            path = os.path.join(self._folder, end.path)
            if end.path in known and end.offset is None:
                self._opened.appended.setdefault(path, True)
            try:
                warning = self._rewind(path, end, handles.get(path), existed=existed)
            except Exception as error:  # no log is worth a restart
                warning = f"could not be continued ({error})"
            if warning:
                yield f"{end.path} {warning}"
        self._opened.before_first_append = self._claim_first_append

    def _rewind(self, path: str, end: End, handle: Handle | None, *, existed: bool) -> str:
        decision = rewind(path, end, handle, self._is_exclusive(path))
        if decision.truncates and not existed and handle is None:
            with suppress(FileNotFoundError):  # scripts write a header if there is no file yet
                os.remove(path)
        self.were_rewound |= decision.truncates
        return decision.warning

    def _end_of(
        self, path: str, status: os.stat_result, handle: Handle | None, follows_steps: bool
    ) -> End:
        end = self._reader.of(
            path, self._name(path), status, handle, has_tail=self._is_inside(path)
        )
        return msgspec.structs.replace(end, is_exclusive=self._is_exclusive(path) and follows_steps)

    def _claim_first_append(self, path: str) -> None:
        if os.getpid() != self._pid or not self._is_inside(path):
            return
        if os.path.isfile(path):
            end, existed = self._end_of(path, os.stat(path), None, follows_steps=True), True
        elif not os.path.lexists(path):
            end, existed = End(self._name(path), 0, is_exclusive=True), False
        else:
            return
        first = FirstAppend(self._run, self._boundary, end, existed)
        self._claims.add(end.path, first if self._opened.is_main_thread() else None)

    def _is_exclusive(self, path: str) -> bool:
        """Claim a log for this rank, and return whether no other rank has claimed it.

        A file outside the run's own directory is never exclusive, because other nodes may write it unnoticed.
        """
        if not self._is_inside(path):
            return False
        if self._rank not in (ranks := self._claims.ranks_of(name := self._name(path))):
            self._claims.add(name)
            ranks = self._claims.ranks_of(name)
        return ranks == {self._rank} and not self._opened.is_external

    def _is_inside(self, path: str) -> bool:
        return path.startswith(self._folder)

    def _name(self, path: str) -> str:
        return path.removeprefix(self._folder)


class Ends:
    """A reader of the ends of logs. It keeps a descriptor for each open log, since closing one would release the script's POSIX locks."""

    def __init__(self) -> None:
        self._readers: dict[int, int] = {}
        self._used: set[int] = set()

    def of(
        self, path: str, name: str, status: os.stat_result, handle: Handle | None, *, has_tail: bool
    ) -> End:
        """Return the end of the log at ``path``, which the script may have open as ``handle``."""
        size, tail, inode = status.st_size, b"", status.st_ino
        start = max(0, size - TAIL_BYTES)
        if has_tail and handle is not None:
            if inode not in self._readers:
                self._readers[inode] = os.open(path, os.O_RDONLY)
            self._used.add(inode)
            tail = os.pread(self._readers[inode], size - start, start)
        elif has_tail:
            tail = read(path, start, size)
        if handle is None:
            return End(name, size, tail)
        return End(name, size, tail, False, True, handle.offset, handle.encoder, handle.deflation())

    def close_unused(self) -> None:
        """Close the descriptors that have not been used since the last call."""
        for inode in self._readers.keys() - self._used:
            with suppress(OSError):
                os.close(self._readers.pop(inode))
        self._used = set()


def rewind(
    path: str,
    end: End,
    handle: Handle | None,
    is_exclusive: bool,
    *,
    least_size: int = 0,
    cut: Callable[[str, int], object] = os.truncate,
) -> Repair:
    """Bring a log and its handle back to ``end`` as far as ``repair`` allows, and return that decision.

    Args:
        least_size: the size up to which the lines of other ranks stay.
        cut: cuts the log to a size.
    """
    size = os.path.getsize(path) if os.path.isfile(path) else 0
    kept = max(end.size, least_size)
    tail = read(path, end.tail_start, end.size) if size else b""
    own_size = end.size if end.size < size <= kept else size
    decision = repair(end, own_size, tail, is_open=handle is not None, is_exclusive=is_exclusive)
    if not decision.continues:
        return decision
    if tail != end.tail:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "r+b" if size else "wb") as file:
            file.seek(end.tail_start)
            file.write(end.tail)
    if decision.truncates and size > kept:
        cut(path, kept)
    if handle is not None:
        handle.resume_at(end.offset, end.deflation)
    return decision


def read(path: str, start: int, end: int) -> bytes:
    if start == end:
        return b""
    with open(path, "rb", buffering=0) as file:
        return os.pread(file.fileno(), end - start, start)
