"""Observes a running script from outside: its events, its output, its files and its CPU usage."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from pathlib import Path

from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.script.worker.processes.descendants import (
    cpu_time_s,
    descendants,
    moved_bytes,
    reap,
    waits_for_disk,
)
from distroml.runtime.script.worker.processes.program import Program
from distroml.runtime.script.worker.progress.failure import end_of_file
from distroml.runtime.script.worker.progress.metrics.lines import LineReader
from distroml.runtime.script.worker.progress.metrics.tensorboard import EventReader
from distroml.runtime.script.worker.progress.tracker import ScriptProgress, Source
from distroml.runtime.workspace.workdir.interface import WorkingDirectory

SURVEY_S = 0.9
"""The least interval at which the script's processes are polled. Each poll of a calm script is late enough."""
CHATTY_BYTES, CHATTY_READINGS = 16 * 1024, 200
"""The output and the metrics of a second from which their readers, which take little at once, must come often."""
BUSY_SHARE = 0.03
"""The share of a core from which a script counts as busy. Threads that wait for other ranks use less."""
BUSY_BYTES = 64 * 1024
"""The amount of I/O between two polls from which a script counts as busy."""
MOVING_BYTES = 1024 * 1024
"""The same for a script that saves or downloads. Logs and stack dumps are less."""
FIRST_STEP_S = 3600.0
"""The time after the last output for which a script that computes may be loading, or compiling its first step."""
LAST_BEGINNING_S = 600.0
"""The time after the last step or output beyond which new activity no longer counts as an evaluation."""


class Observer:
    """A monitor of one rank's script in one generation. Create it before the script starts. Main thread only.

    Args:
        reads: whether to parse metrics from the script's output and files; rank 0 reports for all.
    """

    def __init__(
        self, progress: ScriptProgress, log: Path, folder: WorkingDirectory, *, reads: bool
    ) -> None:
        self.progress, self._log = progress, log
        self.pid: int | None = None
        self.pids: list[int] = []
        """The script's processes at the last survey, parents first."""
        self._program: Program | None = None
        self._log_begins = self._log_bytes = _log_bytes()
        self._readers: dict[Source, EventReader | LineReader] = {}
        if reads:
            self._readers[Source.TENSORBOARD] = EventReader(folder.path, folder.event_files)
            self._readers[Source.LINES] = LineReader(log, self._log_begins)
        self._surveyed_s = self._advanced_s = self.busy_s = time.monotonic()
        """The last monotonic time at which the script was seen to compute or do I/O."""
        self._used_s, self._moved_bytes, self._step = 0.0, 0, 0
        self.signs_of_life = 0
        self.evaluating = False
        """Whether the script is busy without making steps, as in an evaluation."""
        self.moves_data = False
        """Whether the script has read or written much between the last two surveys, without making a step."""
        self.is_chatty = False
        """Whether the script has printed or logged much between the last two surveys."""
        self._readings = 0

    def continues(self, before: Observer) -> None:
        """Take over the previous generation's readers, since a survivor may have logged metrics in between."""
        self._readers = before._readers

    def begin(self, program: Program) -> None:
        self._program, self.pid = program, program.pid

    def end(self) -> None:
        """Stop reading from the program, which is about to be closed."""
        self._program = None

    def records(self) -> list[MetricRecord]:
        """Return the metric records collected since the last call."""
        return self.progress.records(time.time())

    def poll(self, standby: Iterable[int], *, final: bool = False) -> None:
        """Poll the script's messages, metrics and activity, ignoring the processes with pids in ``standby``.

        With ``final``, the remaining output is read too.
        """
        now_s = time.monotonic()
        exit_code = None if self._program is None else self._program.exit_code()
        has_ended = final or exit_code is not None
        # A failed script is not polled again. After a kill, the recovery is more urgent than metrics.
        final |= (exit_code or 0) > 0
        # Read these first, so that the steps that preceded them have already been reported.
        by_source = {source: reader.read(final=final) for source, reader in self._readers.items()}
        if self._program is not None:
            self.progress.apply_messages(self._program.read_messages(), time.monotonic())
        for source, readings in by_source.items():
            self.progress.read(source, readings, now_s)
            self._readings += len(readings)
        if has_ended:
            self.progress.warnings.end()
        if now_s - self._surveyed_s >= SURVEY_S:
            self.pids = descendants(standby)
            self._survey(self.pids, now_s)

    def last_output(self) -> str:
        return end_of_file(self._log, self._log_begins)

    def _survey(self, pids: list[int], now_s: float) -> None:
        progress, used_s, log_bytes = self.progress, cpu_time_s(pids), _log_bytes()
        busy = abs(used_s - self._used_s) >= BUSY_SHARE * (now_s - self._surveyed_s)
        moved_before, self._moved_bytes = self._moved_bytes, moved_bytes(pids)
        busy |= abs(self._moved_bytes - moved_before) >= BUSY_BYTES or any(
            map(waits_for_disk, pids)
        )
        is_moving = self._moved_bytes - moved_before >= MOVING_BYTES
        self.moves_data = is_moving and progress.step == self._step
        if (progress.step, log_bytes) != (self._step, self._log_bytes):
            self._advanced_s = now_s
        # A thread that works now and then must not begin a new evaluation each time, for ever.
        may_evaluate = self.evaluating or now_s - self._advanced_s < LAST_BEGINNING_S
        # If steps are counted, CPU use without steps gets an evaluation's time limit, because NCCL
        # waits by spinning.
        self.evaluating = may_evaluate and busy and progress.counted and progress.step == self._step
        # A loop that recovers counts from its rendezvous on, long before its first step is complete.
        is_first_step = progress.stepped_s is None or progress.step == progress.resume_step
        may_compile = is_first_step and now_s - self._advanced_s < FIRST_STEP_S
        is_working = busy and (may_compile or not progress.counted)
        self.signs_of_life += log_bytes != self._log_bytes or is_working
        printed_bytes, readings, self._readings = log_bytes - self._log_bytes, self._readings, 0
        self.is_chatty = abs(printed_bytes) >= CHATTY_BYTES or readings >= CHATTY_READINGS
        self.busy_s = now_s if busy else self.busy_s
        self._surveyed_s, self._used_s = now_s, used_s
        self._log_bytes, self._step = log_bytes, progress.step
        reap(pid for pid in pids if pid != self.pid)


def _log_bytes() -> int:
    return os.fstat(1).st_size  # worker and script write to the same file
