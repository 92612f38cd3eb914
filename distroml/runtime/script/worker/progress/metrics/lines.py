"""Follows a worker's log for the metrics that its script prints."""

from __future__ import annotations

import os
from itertools import pairwise
from pathlib import Path

from distroml.runtime.control.masking import OWN_SECRETS
from distroml.runtime.script.worker.progress.metrics import Reading
from distroml.runtime.script.worker.progress.metrics.line_forms import parse_line, trainer_step

MAX_READ_BYTES = 64 * 1024
"""The read limit per call, so that a chatty script cannot keep its worker from noticing a failure."""
MAX_BEHIND_BYTES = 1024 * 1024
"""The backlog above which the reader skips to the newest lines."""
MAX_LINE_BYTES = 4096
"""The length above which a line is ignored."""


class LineReader:
    """A reader of the metrics that are printed to a log file after ``offset``."""

    def __init__(self, log_path: Path | str, offset: int) -> None:
        self._path = Path(log_path)
        self._offset = offset
        self._unfinished = b""
        self._last_step, self._last_epoch = 0, 0.0
        self._steps_are_per_epoch = False

    def read(self, *, final: bool = False) -> list[Reading]:
        """Return the metrics in newly completed lines or, with ``final``, in all remaining output."""
        try:
            data = self._next_bytes(MAX_BEHIND_BYTES if final else MAX_READ_BYTES)
        except OSError:
            return []
        # A progress bar ends each of its states with a carriage return.
        lines = (self._unfinished + data).replace(b"\r", b"\n").split(b"\n")
        self._unfinished = b"" if final else lines.pop()[: MAX_LINE_BYTES + 1]
        whole = [line for line in lines if 0 < len(line) <= MAX_LINE_BYTES]
        texts = (line.decode(errors="replace") for line in [*whole, self._unfinished])
        readings = []
        for text, following in pairwise(texts):
            if reading := parse_line(OWN_SECRETS.text(text)):
                step = trainer_step(text, following) if reading.step is None else reading.step
                readings.append(self._checked(Reading(step, reading.values)))
        return readings

    def _next_bytes(self, limit: int) -> bytes:
        with self._path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            if size < self._offset:  # the agent empties a log that has grown large
                self._offset, self._unfinished = 0, b""
            file.seek(self._offset)
            if size - self._offset > MAX_BEHIND_BYTES:
                file.seek(size - limit)
                file.readline(MAX_LINE_BYTES)  # the rest of "val_loss=1" would be another metric
                self._unfinished = b""
            data = file.read(limit)
            self._offset = file.tell()
        return data

    def _checked(self, reading: Reading) -> Reading:
        """Drop a reading's step once it has turned out that the script restarts its count in each
        epoch."""
        if reading.step is None or "epoch" not in reading.values:
            return reading
        epoch = reading.values["epoch"]
        # Where the epoch falls too, the script reports on an earlier part of its run.
        self._steps_are_per_epoch |= reading.step < self._last_step and epoch >= self._last_epoch
        self._last_step, self._last_epoch = reading.step, epoch
        return reading._replace(step=None) if self._steps_are_per_epoch else reading
