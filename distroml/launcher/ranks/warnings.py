"""Passes Slurm's warning on to the ranks, unless it has reached them by itself.

With ``proctrack/cgroup``, Slurm signals only the first process of each task, which is the launcher. With
``proctrack/linuxproc`` or ``SignalChildrenProcesses`` it signals all, and a second signal could interrupt a rank's save.
"""

from __future__ import annotations

import contextlib
import os
import queue
import threading
import time
from collections.abc import Callable, Iterable

from distroml.common.host.process_tree import signals_of
from distroml.launcher.signals import ECHO_S


class WarningRelay:
    """Gives a warning once to each script that expects it. Any other script would only be killed.

    Args:
        running: returns the pids of this host's scripts.
        bystander: a process outside the launcher's group that blocks warnings. One is pending there if all have got it.
    """

    def __init__(self, running: Callable[[], Iterable[int]], bystander: int) -> None:
        self._running, self._bystander = running, bystander
        self._received: queue.SimpleQueue[int] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="warnings", daemon=True).start()

    def pass_on(self, number: int) -> None:
        """Deliver a warning in the background. A signal's handler may call this."""
        self._received.put(number)

    def _run(self) -> None:
        while number := self._received.get():
            time.sleep(ECHO_S)  # Slurm signals one process after the other
            if number not in signals_of(self._bystander, "ShdPnd"):
                self._deliver(number)

    def _deliver(self, number: int) -> None:
        for pid in self._running():
            if number in signals_of(pid, "SigCgt") | signals_of(pid, "SigBlk"):
                # Not its group: under srun, the workers of its data loaders would get none either.
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)
