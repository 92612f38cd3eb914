"""Schedules rank 0's writes of the state file, from which the run resumes if no rank survives."""

from __future__ import annotations

import time
from pathlib import Path

from distroml.runtime.script.inside.elastic.state.snapshot import Snapshot, write

STATE_FILE = "elastic-state.safetensors"
LEAST_INTERVAL_S = 10.0
TIME_SHARE = 0.02
"""The share of the run's time that saving may take, unless the script sets an interval."""


class Saver:
    """Writes the state to ``path`` at intervals of ``every`` steps, or by elapsed time if that is None."""

    def __init__(self, path: Path, every: int | None) -> None:
        self.path, self._every = path, every
        self._due_s = time.monotonic() + LEAST_INTERVAL_S

    def is_due(self, step: int) -> bool:
        return step % self._every == 0 if self._every else time.monotonic() >= self._due_s

    def save(self, snapshot: Snapshot, began_s: float | None = None) -> None:
        """Write a memory snapshot to the file, and schedule the next save.

        Args:
            began_s: the monotonic time at which preparing the snapshot started, if before this call.
        """
        began_s = began_s or time.monotonic()
        write(snapshot, self.path)
        self._due_s = began_s + max(LEAST_INTERVAL_S, (time.monotonic() - began_s) / TIME_SHARE)
