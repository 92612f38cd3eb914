"""Notifies the worker when this process is between two saves, and waits there while the worker records the files."""

from __future__ import annotations

import contextlib
import os
import sys
import time

from .. import line
from ..hooks.table import SAVES
from . import events, external
from .external.journal import Journal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .distributed.running_saves import RunningSaves
    from .saving_threads import SavingThreads

POLL_S = 0.0005
MAX_TICK_NS = 50_000_000
DECLARATION_S = 600.0
"""How long ``distroml.saved`` waits for the worker, which may still be copying the previous save."""
UNWATCHED_S = 2.0
"""How long ``distroml.saved`` waits while no worker watches the directory, as between two generations."""
KEEPING_S, KEEPING_POLL_S = 600.0, 0.005
"""How long training waits for a save to be committed."""


class Boundaries:
    """The script's side of the shared-memory protocol that shows the worker when no save is in progress.

    If no worker is listening, waits time out, and the script does not fail.
    """

    def __init__(self, directory: str) -> None:
        self._directory, self._began_in = directory, "."
        with contextlib.suppress(OSError):
            self._began_in = os.getcwd()
        self.external = external.settings(directory)
        self._pid, self._path = 0, ""
        self._memory = memoryview(bytearray(line.BOUNDARIES_BYTES))
        self._fields = self._memory[: line.FIELDS_BYTES].cast("q")
        self._threads: SavingThreads | None = None
        self._journal: Journal | None = None
        self._saves: RunningSaves | None = None
        self._written_ns = self._saved_ns = 0

    @property
    def steps(self) -> int:
        """The number of optimizer steps of this process in this generation."""
        return int(self._own_fields()[line.COUNT])

    @property
    def saves(self) -> RunningSaves:
        """This process's saves of distributed checkpoints."""
        self._own_fields()
        if self._saves is None:
            from .distributed.running_saves import RunningSaves

            self._saves = RunningSaves(self._path)
        return self._saves

    def begin_journal(self) -> None:
        """Start journaling writes if the working directory is external, in which case no worker scans it."""
        if self.external and SAVES.is_on:
            self._journal = Journal(self._directory, self.external["folder"])
            self._journal.install()

    def pass_one(self) -> None:
        """Record an optimizer step, which shows that this thread is not saving, and pause if the worker asks."""
        if self._journal is not None:
            SAVES.safely(self._journal.end_save)
        events.end_skipping()
        if self._written_ns:
            _await_tick(self._written_ns)
            self._written_ns = 0
        fields, now_ns = self._own_fields(), time.clock_gettime_ns(line.FILE_CLOCK)
        self._saving_threads().forget_idle()
        if self._saves is not None:
            self._saves.on_step()
        fields[line.COUNT] += 1
        fields[line.PASSED_NS] = now_ns
        if 0 < fields[line.HOLD_AT] <= fields[line.COUNT]:
            self._hold(fields)

    def is_writing(self, call: object, is_writing: bool) -> None:
        """Record the start or the end of a call that writes a save, for an external working directory."""
        if self._journal is not None:
            SAVES.safely(self._journal.is_running, call, is_writing)

    def has_written(self) -> None:
        """Ensure that the next step is timestamped after a write that has just ended, which marks the file as complete."""
        self._written_ns = time.time_ns()

    def declare(self) -> None:
        """Declare a save complete, and wait until the worker has recorded the files."""
        events.end_skipping()
        if self._journal is not None:
            SAVES.safely(self._journal.end_save)
        fields = self._own_fields()
        _await_tick()
        fields[line.DECLARED_NS] = time.clock_gettime_ns(line.FILE_CLOCK)
        fields[line.DECLARED] += 1
        began_s = heard_s = time.monotonic()
        has_worker = self._ring()
        while has_worker and fields[line.ANSWERED] < fields[line.DECLARED]:
            time.sleep(POLL_S)
            now_s = time.monotonic()
            if now_s - heard_s >= UNWATCHED_S / 2 and self._is_watched():
                heard_s = now_s
            has_worker = now_s - heard_s < UNWATCHED_S and now_s - began_s < DECLARATION_S

    def watch_saves(self, *, watches: bool = True) -> None:
        """Turn explicit save tracking on or off. While on, a save lasts until ``end_save`` or ``keep``."""
        if watches or self._threads is not None:
            self._own_fields()
            self._saving_threads().end_trainers_save(watches_on=watches)

    def end_save(self) -> None:
        """Mark the calling thread's save as complete, without waiting for an optimizer step."""
        if self._threads is None or self._threads.trainers_save != []:
            self.watch_saves()
            _await_tick()
            with contextlib.suppress(OSError):
                self._saved_ns = _touch(os.path.join(self._directory, line.SAVED))

    def has_saved(self) -> bool:
        """Return whether the training thread has written checkpoint files since its last save ended."""
        return self._threads is not None and bool(self._threads.trainers_save)

    def is_saving_in_background(self) -> bool:
        """Return whether another thread or process is writing a save that this process has begun."""
        if self._saves is not None and self._saves.is_running:
            return True
        return self._threads is not None and self._threads.is_saving_state()

    def keep(self) -> None:
        """Wait until the node's files are committed, in this or a later generation, if this thread has saved."""
        if not self.has_saved():
            return
        self.end_save()
        self._await(line.KEPT)

    def await_agreement(self) -> None:
        """Wait until a restart of all ranks would find what was saved before the last ``end_save``."""
        self._await(line.AGREED)

    def _await(self, mark: str) -> None:
        saved_ns, self._saved_ns = self._saved_ns, 0
        path, ends_s = os.path.join(self._directory, line.SAVED), time.monotonic() + KEEPING_S
        with contextlib.suppress(OSError):
            while saved_ns and self._marked_ns(mark) < saved_ns:
                if time.monotonic() >= ends_s:
                    sys.stderr.write(
                        f"distroml: after {KEEPING_S:.0f} s the last save is still on this node only, and would be lost with it\n"
                    )
                    return
                time.sleep(KEEPING_POLL_S)
                if not os.path.exists(path):  # a generation has begun
                    _touch(path)

    def _marked_ns(self, mark: str) -> int:
        with contextlib.suppress(OSError, ValueError), open(
            os.path.join(self._directory, mark), "rb"
        ) as file:
            return int(file.read())
        return 0

    def _saving_threads(self) -> SavingThreads:
        if self._threads is None:
            from .saving_threads import SavingThreads

            # No worker scans an external folder.
            tell = None if self.external else self._tell_saving
            self._threads = SavingThreads(self.working_directory(), tell)
        return self._threads

    def _hold(self, fields: memoryview) -> None:
        began_ns = time.monotonic_ns()
        fields[line.WAITS_AT] = fields[line.COUNT]
        try:
            self._ring()
            while 0 < fields[line.HOLD_AT] <= fields[line.COUNT]:
                if time.monotonic_ns() - began_ns >= fields[line.HOLD_NS]:
                    fields[line.HOLD_AT] = 0
                time.sleep(POLL_S)
        finally:
            fields[line.WAITS_AT] = 0

    def _tell_saving(self, paths: list[str]) -> None:
        if self._pid == os.getpid():
            room = self._memory[line.FIELDS_BYTES :]
            data = (
                b"".join(os.fsencode(path) + b"\0" for path in paths)[-(len(room) - 2) :] + b"\0\0"
            )
            room[: len(data)] = data

    def _is_watched(self) -> bool:
        import fcntl

        try:
            with open(os.path.join(self._directory, line.LOCK), "rb") as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    def _ring(self) -> bool:
        try:
            os.utime(self._path)
        except OSError:
            return False
        return True

    def _own_fields(self) -> memoryview:
        """Return the fields of this process's boundary file, creating it on first use and after a fork."""
        if self._pid != os.getpid():
            import mmap

            self._pid, zeros = os.getpid(), bytearray(line.BOUNDARIES_BYTES)
            self._path = os.path.join(self._directory, line.BOUNDARIES, str(self._pid))
            self._memory, self._saves = memoryview(zeros), None
            with contextlib.suppress(OSError, ValueError), open(self._path, "w+b", 0) as file:
                file.write(zeros)
                self._memory = memoryview(mmap.mmap(file.fileno(), len(zeros)))
            self._fields = self._memory[: line.FIELDS_BYTES].cast("q")
        return self._fields

    def working_directory(self) -> str:
        """Return the path of the working directory as this process sees it."""
        if self.external:
            return self.external["folder"]
        real = os.path.realpath(os.path.join(self._directory, line.FILES))
        path = self._began_in
        with contextlib.suppress(OSError):
            while path != os.path.dirname(path):
                if os.path.samefile(path, real):
                    return path
                path = os.path.dirname(path)
        return real


def _await_tick(written_ns: int = 0) -> None:
    """Wait for the file clock to pass ``written_ns`` (default: now), so that later writes get a later time."""
    written_ns = written_ns or time.time_ns()
    while 0 <= written_ns - time.clock_gettime_ns(line.FILE_CLOCK) < MAX_TICK_NS:
        time.sleep(POLL_S)


def _touch(path: str) -> int:
    with open(path, "ab") as file:
        os.utime(file.fileno())
        return os.fstat(file.fileno()).st_mtime_ns
