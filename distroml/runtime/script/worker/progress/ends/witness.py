"""Gathers the evidence about the end of a script, from its own messages, its files and its host."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Collection, Sequence
from typing import Final

from msgspec.structs import replace

from distroml.common.decoders import convert
from distroml.common.host.memory.oom_kills import OomKills
from distroml.model.jobs.evidence.ends import NO_SPACE, Disk, EndEvidence, Proof, Raised
from distroml.model.reports import CRASHES, KILLS, ProgramEnd, fatal_signal, killed_loader_worker
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.worker_side.error_text import clip
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.injected.evidence import disks
from distroml.runtime.script.worker.processes.program import Program
from distroml.runtime.script.worker.progress import pipe
from distroml.runtime.script.worker.progress.ends.memory import NOTICED_S, MemoryWatch
from distroml.runtime.script.worker.progress.ends.texts import (
    crashed_thread,
    last_words,
    with_sources,
)
from distroml.runtime.script.worker.progress.failure import NativeText, end_of_file, last_traceback

MAX_TRACEBACK_BYTES, MAX_ERROR_BYTES, MAX_CRASH_BYTES = 3072, 512, 1024
EXIT_S: Final = 600.0
"""The time after which a call of ``sys.exit`` that has not ended the script is taken to have been caught."""
_DEAD_CHILD: Final = re.compile(r"exited unexpectedly|SIGKILL|terminated abruptly")
_QUOTED_PATH: Final = re.compile(r"""['"](/[^'"\n]+)['"]""")


class Witness:
    """The evidence about one start of a script. Create it as soon as the script has started."""

    def __init__(self, program: Program, kills: OomKills, dismissed: Collection[int] = ()) -> None:
        self._program = program
        self._memory = MemoryWatch(kills, program.generation_lock.directory.parent, dismissed)
        self._raises: pipe.Raises | None = None
        self._raised: Raised | None = None
        self._disk: Disk | None = None
        self._is_python, self.has_returned = program.can_be_fenced, False
        program.witness = self.hear

    def hear(self, message: pipe.News) -> None:
        """Take note of one of the script's messages."""
        pid = self._program.pid
        if isinstance(message, pipe.Stepped | pipe.Counted | pipe.Meets):
            # It has got over its errors.
            self._raises = self._raised = self._disk = None
        elif isinstance(message, pipe.Started):
            self._is_python |= message.pid == pid
            if not self._is_python:  # a shell goes on to its next command
                self._raises = self._raised = None
        elif isinstance(message, pipe.Raises) and (message.pid == pid or not self._is_python):
            is_childs_success = message.pid != pid and message.exit_code == 0
            if not (is_childs_success and self._raises):
                self._raises, self._raised = message, None
        elif isinstance(message, pipe.Returned) and message.pid == pid:
            self.has_returned = self._raises is None or self._raises.exit_code == 0
        elif isinstance(message, pipe.WriteFailed):
            known = self._disk
            if not (known and known.is_full and known.mount == message.disk.mount):
                self._disk = message.disk

    def poll(self, pids: Sequence[int], standby: Collection[int], step: int) -> None:
        """Follow the memory of the script's processes."""
        self._memory.poll([self._program.pid, *pids], standby, step)

    @property
    def is_memory_growing(self) -> bool:
        return self._memory.is_growing

    def leaving(self) -> Raised | None:
        """Return the exception with which the script is leaving, or with which it has exited."""
        if (exit_code := self._program.exit_code()) is not None:
            return self._raised_before(exit_code)
        raises = self._raises
        is_sure = raises and raises.is_leaving and raises.pid == self._program.pid
        return self._as_raised() if is_sure else None

    def ending(
        self, end: ProgramEnd, rank: int, output: str, native: NativeText | None
    ) -> EndEvidence:
        """Return the evidence about a script that has just failed. Call it before its other processes are killed."""
        program = self._program
        program.listen()
        raised = self._raised_before(end.exit_code)
        text = "\n".join((end.error, end.traceback, raised.traceback if raised else ""))
        victim, number = killed_loader_worker(text) or (program.pid, fatal_signal(end.exit_code))
        is_rank, kill, crash = victim == program.pid, None, ""
        if number is signal.SIGKILL:
            is_behind_shell = is_rank and end.exit_code > 0
            kill = self._memory.kill_of(None if is_behind_shell else victim, rank, is_rank=is_rank)
        elif _DEAD_CHILD.search(text):
            kill = self._memory.kill_of(None, rank, is_rank=False)
            kill = kill if kill.proof in (Proof.LOG, Proof.COUNTER) else None
        if number in CRASHES:
            dumps = (end_of_file(program.file(line.CRASHES)), output)
            crash = next(filter(None, (crashed_thread(dump, number) for dump in dumps)), "")
        words = last_words(number, output, native) if is_rank and number not in KILLS else ()
        if raised is not None and (raised.exit_code is None or number in CRASHES):
            words = ()
        return EndEvidence(
            raised=raised,
            kill=kill,
            disk=self._disk_behind("\n".join((text, *words)), number),
            crash=clip(self._with_sources(crash), MAX_CRASH_BYTES),
            last_words=words,
            is_at_exit=self.has_returned and end.exit_code < 0,
        )

    def _raised_before(self, exit_code: int) -> Raised | None:
        """Return the last exception, if it can explain this exit code."""
        raises, number = self._raises, fatal_signal(exit_code)
        if raises is None or (number in KILLS and raises.exit_code != exit_code):
            return None
        age_s = time.monotonic() - raises.monotonic_s
        if raises.exit_code is not None:
            fits = raises.exit_code == exit_code and age_s < EXIT_S
            fits |= number in CRASHES and raises.exit_code != 0 and age_s < NOTICED_S
        else:
            fits = exit_code != 0
        return self._as_raised() if fits else None

    def _as_raised(self) -> Raised | None:
        if self._raised is None and (raises := self._raises) is not None:
            error = last_traceback(raises.traceback)[0] if raises.exit_code is None else ""
            self._raised = Raised(
                at=host_time() - (time.monotonic() - raises.monotonic_s),
                traceback=clip(self._with_sources(raises.traceback), MAX_TRACEBACK_BYTES),
                error=clip(error, MAX_ERROR_BYTES),
                exit_code=raises.exit_code,
            )
        return self._raised

    def _with_sources(self, text: str) -> str:
        view = self._program.launch.view
        return with_sources(text, view.real_path, f"{view.path}{os.sep}")

    def _disk_behind(self, text: str, number: signal.Signals | None) -> Disk | None:
        """Return the file system on which a write has failed, if the error or the signal suggests that one has."""
        is_bus_error = number is signal.SIGBUS
        if not (is_bus_error or NO_SPACE.search(text)):
            return None
        if (disk := self._disk) is not None:
            return replace(disk, path=clip(disk.path, 2 * disks.MAX_PATH_CHARACTERS))
        if is_bus_error or disks.is_of_shared_memory(text):
            return _disk_of(disks.SHARED_MEMORY)
        launch = self._program.launch
        if named := _QUOTED_PATH.findall(text.rpartition("\n  File ")[2].partition("\n")[2]):
            return _disk_of(clip(named[-1], 2 * disks.MAX_PATH_CHARACTERS))
        usual = (str(launch.folder), launch.environment.get("TMPDIR", "/tmp"), disks.SHARED_MEMORY)
        found = filter(None, map(_disk_of, usual))
        return next((replace(disk, path="") for disk in found if disk.is_full), None)


def _disk_of(path: str) -> Disk | None:
    return convert(disks.facts_of(path), Disk | None)
