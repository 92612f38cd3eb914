"""Recording where a rank's log files end at each step boundary, and rewinding them in a replacement process."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.injected import streams
from distroml.runtime.script.inside.injected.in_place.open_files import MAX_LOGS, OpenFiles
from distroml.runtime.script.inside.shared.logs import buffers
from distroml.runtime.script.inside.shared.logs.buffers import Handle
from distroml.runtime.script.inside.shared.logs.claims import Claims, FirstAppend
from distroml.runtime.script.inside.shared.logs.ends import TAIL_BYTES, End, repair


class Logs:
    """A tracker of one rank's log files: those open for writing between steps, and those it appends to.

    Its ``state_dict`` is part of the ``Note`` that the rank sends to its peers.
    """

    def __init__(self, opened: OpenFiles, rank: int) -> None:
        self._opened, self._rank, self._pid = opened, rank, os.getpid()
        self._folder = os.path.realpath(opened.working_directory()) + os.sep
        self._claims, self._queues = Claims(opened.claims, rank), buffers.Queues()
        self._run, self._top = os.urandom(8), 0
        self._ends: list[End] = []
        self._readers: dict[int, int] = {}
        """A read descriptor for each open log, by inode. Closing one would release the script's POSIX locks."""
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
        opened = getattr(sys.modules.get("_distroml_inside.in_place.open_files"), "current", None)
        return None if opened is None else cls(opened, rank)

    def state_dict(self) -> bytes:
        return msgspec.msgpack.encode((self._run, self._top, self._ends))

    def load_state_dict(self, state: bytes) -> None:
        state_type = tuple[bytes, int, list[End]]
        self._run, self._top, self._ends = msgspec.msgpack.decode(state, type=state_type)

    def flush(self) -> tuple[dict[str, Handle], bool]:
        """Flush buffered output. Return the open logs, and whether the writer threads have caught up."""
        are_drained = self._queues.drain()
        return buffers.flush(self._opened.files()), are_drained

    def pass_top(self) -> None:
        """Flush the logs at a step boundary, and record where each ends."""
        handles, are_drained = self.flush()
        appended = self._opened.appended.copy()
        self._opened.before_first_append = self._claim_first_append
        self._top, self._ends = self._top + 1, []
        unused, self._readers = self._readers, {}
        for path in list(dict.fromkeys([*handles, *reversed(appended)]))[:MAX_LOGS]:
            follows_steps = are_drained and (appended.get(path, True) or ".tfevents." in path)
            with suppress(Exception):  # the script may have closed or removed it
                path.encode()  # a Note can only carry UTF-8 paths
                if self._consoles and streams.identity(path) in self._consoles:
                    continue
                status = os.stat(path)
                # Libraries keep empty files open elsewhere, as locks.
                if stat.S_ISREG(status.st_mode) and (status.st_size or self._is_inside(path)):
                    if path in handles and self._is_inside(path):
                        reader = unused.pop(status.st_ino, None) or self._readers.get(status.st_ino)
                        self._readers[status.st_ino] = reader or os.open(path, os.O_RDONLY)
                    self._ends.append(self._end_of(path, status, handles.get(path), follows_steps))
        for reader in unused.values():
            with suppress(OSError):
                os.close(reader)

    def rewind_and_warn(self) -> None:
        """Rewind the logs, and warn in the job's log about each that cannot be restored exactly."""
        for warning in self.rewind():
            say(f"distroml: {warning}")

    def rewind(self) -> Iterator[str]:
        """Rewind the logs to the loaded positions. Yield a warning for each that cannot be restored exactly."""
        self._opened.shared.end()
        handles, _ = self.flush()
        known = {end.path for end in self._ends}
        first_appends = self._claims.first_appends(self._run, self._top)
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
        size = os.path.getsize(path) if os.path.isfile(path) else 0
        tail = _read(path, end.tail_start, end.size) if size else b""
        is_exclusive = self._is_exclusive(path)
        decision = repair(end, size, tail, is_open=handle is not None, is_exclusive=is_exclusive)
        if not decision.continues:
            return decision.warning
        if tail != end.tail:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with open(path, "r+b" if size else "wb") as file:
                file.seek(end.tail_start)
                file.write(end.tail)
        if decision.truncates and size > end.size:
            os.truncate(path, end.size)
        if decision.truncates and not existed and handle is None:
            with suppress(FileNotFoundError):  # scripts write a header if there is no file yet
                os.remove(path)
        if handle is not None:
            handle.resume_at(end.offset, end.deflation)
        self.were_rewound |= decision.truncates
        return decision.warning

    def _end_of(
        self, path: str, status: os.stat_result, handle: Handle | None, follows_steps: bool
    ) -> End:
        size, tail = status.st_size, b""
        start = max(0, size - TAIL_BYTES)
        if self._is_inside(path):
            reader = self._readers.get(status.st_ino)
            tail = os.pread(reader, size - start, start) if reader else _read(path, start, size)
        end = End(self._name(path), size, tail, self._is_exclusive(path) and follows_steps)
        if handle is None:
            return end
        return msgspec.structs.replace(
            end,
            is_open=True,
            offset=handle.offset,
            encoder=handle.encoder,
            deflation=handle.deflation(),
        )

    def _claim_first_append(self, path: str) -> None:
        if os.getpid() != self._pid or not self._is_inside(path):
            return
        if os.path.isfile(path):
            end, existed = self._end_of(path, os.stat(path), None, follows_steps=True), True
        elif not os.path.lexists(path):
            end, existed = End(self._name(path), 0, is_exclusive=True), False
        else:
            return
        first = FirstAppend(self._run, self._top, end, existed)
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


def _read(path: str, start: int, end: int) -> bytes:
    if start == end:
        return b""
    with open(path, "rb", buffering=0) as file:
        return os.pread(file.fileno(), end - start, start)
