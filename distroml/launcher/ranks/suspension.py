"""Suspends and resumes the ranks of a host that is cut off from its run."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterable


class Suspension:
    """The ranks that the launcher itself has suspended. Each leads a process group."""

    def __init__(self) -> None:
        self.pids: set[int] = set()

    def apply(self, running: Iterable[int], *, is_suspended: bool) -> None:
        """Suspend all ranks that run, or resume those that were suspended."""
        alive = set(running)
        wanted = alive if is_suspended else set()
        for pid in alive & (wanted ^ self.pids):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, signal.SIGSTOP if is_suspended else signal.SIGCONT)
        self.pids = wanted
