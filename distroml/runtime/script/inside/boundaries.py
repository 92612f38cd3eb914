"""Tells the worker when this process is between two saves, and waits there while the worker notes the files."""

from __future__ import annotations

import contextlib
import os
import time

from . import line

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .saving_threads import SavingThreads

LOOK_S = 0.0005
MAX_TICK_NS = 50_000_000
DECLARATION_S = 600.0
"""How long a declaration waits for the worker, which may still be copying the save before."""


class Boundaries:
    """Without a worker that listens, nothing waits for long, and the script never fails for that."""

    def __init__(self, directory: str) -> None:
        self._directory, self._began_in = directory, "."
        with contextlib.suppress(OSError):
            self._began_in = os.getcwd()
        self._pid, self._path = 0, ""
        self._fields = memoryview(bytearray(8 * line.FIELD_COUNT)).cast("q")
        self._threads: SavingThreads | None = None

    def pass_one(self) -> None:
        """The calling thread has made an optimizer step, so it is not in the middle of a save."""
        fields, now_ns = self._own_fields(), time.clock_gettime_ns(line.FILE_CLOCK)
        if self._threads is None:
            from .saving_threads import SavingThreads

            self._threads = SavingThreads(self._working_directory(), self._on_write)
        fields[line.COUNT] += 1
        fields[line.SAVING] = 0
        if self._threads.is_any_saving():
            fields[line.SAVING] = 1
            return
        fields[line.PASSED_NS] = now_ns
        if 0 < fields[line.HOLD_AT] <= fields[line.COUNT]:
            self._hold(fields)

    def writes(self, path: object) -> None:
        """The calling thread is about to write a file in native code."""
        if self._threads is not None:
            self._threads.note(path)

    def declare(self) -> None:
        """Return when the worker has noted the files as they are."""
        fields, ends_s = self._own_fields(), time.monotonic() + DECLARATION_S
        # Until the clock of files has ticked, what was written before could not be told from what follows.
        now_ns = time.time_ns()
        while 0 <= now_ns - time.clock_gettime_ns(line.FILE_CLOCK) < MAX_TICK_NS:
            time.sleep(LOOK_S)
        fields[line.DECLARED_NS] = time.clock_gettime_ns(line.FILE_CLOCK)
        fields[line.DECLARED] += 1
        if self._ring():
            while fields[line.ANSWERED] < fields[line.DECLARED] and time.monotonic() < ends_s:
                time.sleep(LOOK_S)

    def _hold(self, fields: memoryview) -> None:
        began_ns = time.monotonic_ns()
        fields[line.WAITS_AT] = fields[line.COUNT]
        try:
            self._ring()
            while 0 < fields[line.HOLD_AT] <= fields[line.COUNT]:
                if time.monotonic_ns() - began_ns >= fields[line.HOLD_NS]:
                    fields[line.HOLD_AT] = 0
                time.sleep(LOOK_S)
        finally:
            fields[line.WAITS_AT] = 0

    def _on_write(self) -> None:
        if self._pid == os.getpid():
            self._fields[line.SAVING] = 1

    def _ring(self) -> bool:
        try:
            os.utime(self._path)
        except OSError:
            return False
        return True

    def _own_fields(self) -> memoryview:
        """A forked process gets its own."""
        if self._pid != os.getpid():
            import mmap

            self._pid, zeros = os.getpid(), bytearray(8 * line.FIELD_COUNT)
            self._path = os.path.join(self._directory, line.BOUNDARIES, str(self._pid))
            self._fields = memoryview(zeros).cast("q")
            with contextlib.suppress(OSError, ValueError), open(self._path, "w+b", 0) as file:
                file.write(zeros)
                self._fields = memoryview(mmap.mmap(file.fileno(), len(zeros))).cast("q")
        return self._fields

    def _working_directory(self) -> str:
        """By the path that this process knows it by."""
        real = os.path.realpath(os.path.join(self._directory, line.FILES))
        path = self._began_in
        with contextlib.suppress(OSError):
            while path != os.path.dirname(path):
                if os.path.samefile(path, real):
                    return path
                path = os.path.dirname(path)
        return real
