"""Stops and continues the processes of a rehearsal.

A lower priority alone would not do: many hosts have none that can be raised again (``priority``).
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import signal
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from distroml.common.host.process_tree import cleaner_of, read_proc, state_of
from distroml.runtime.script.worker.processes.descendants import send

SETTLE_S, POLL_S = 0.1, 0.001
_LOCK_HOLDER: Final = re.compile(rb"^lock:.* (\d+) \w+:\w+:\d+ ", re.MULTILINE)
_GONE: Final = ("Z", "")
_STOPPED: Final = ("T", "t")


class Stopper:
    """The processes that this one has stopped. The kernel kills them if it dies, since nobody would continue them."""

    def __init__(self) -> None:
        self._pipes: dict[int, tuple[int, int]] = {}

    @property
    def has_stopped(self) -> bool:
        return bool(self._pipes)

    def stop(self, pids: Collection[int]) -> bool:
        """Stop those of the processes that run, and return whether there were any.

        Raises:
            OSError: this process is out of descriptors.
        """
        running = [pid for pid in pids if not self._is_at_rest(pid) and not cleaner_of(pid)]
        for pid in running:
            if pid not in self._pipes:
                self._pipes[pid] = os.pipe()
                with contextlib.suppress(ProcessLookupError):
                    _kill_at_close(self._pipes[pid], pid)
        send(running, signal.SIGSTOP)
        deadline_s = time.monotonic() + SETTLE_S
        while time.monotonic() < deadline_s and any(state_of(pid) == "R" for pid in running):
            time.sleep(POLL_S)
        return bool(running)

    def _is_at_rest(self, pid: int) -> bool:
        """Return whether a process needs no stop. A guarded one also looks stopped for a moment in each system call."""
        state = state_of(pid)
        return state in _GONE or (state in _STOPPED and pid in self._pipes)

    def resume(self) -> None:
        """Continue all processes, children first."""
        send(reversed(self._pipes), signal.SIGCONT)
        while self._pipes:
            _, ends = self._pipes.popitem()
            for end in ends:
                fcntl.fcntl(end, fcntl.F_SETFL, 0)
            for end in ends:
                os.close(end)


def _kill_at_close(ends: tuple[int, int], pid: int) -> None:
    """Make the kernel kill ``pid`` when either end of a pipe is closed. Unlike PDEATHSIG, this works for any process."""
    for end in ends:
        fcntl.fcntl(end, fcntl.F_SETOWN, pid)
        fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)


def held_lock(pids: Collection[int], private: Path) -> str:
    """Return a file outside ``private`` that these processes have locked, and for which a rank may therefore wait."""
    for pid in pids:
        for number, path in open_files_of(pid):
            if not path.startswith("/") or path.startswith(f"{private}{os.sep}"):
                continue
            holders = _LOCK_HOLDER.findall(read_proc(Path(f"/proc/{pid}/fdinfo/{number}")))
            if any(int(holder) in pids for holder in holders):
                return path
    return ""


def open_files_of(pid: int) -> Iterator[tuple[str, str]]:
    """Yield the descriptors of a process, each with what it refers to."""
    with contextlib.suppress(OSError):
        for number in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                yield number, os.readlink(f"/proc/{pid}/fd/{number}")
