"""Locks that keep processes of two generations from running in one folder at once, even after a crash.

Each start of a script has a directory, which its worker locks, and removes when all processes of that start are gone.
An unlocked directory was therefore left by a dead worker: its processes are found by their environment, and killed. A
locked directory of an earlier generation belongs to a worker that is still stopping its processes, and is waited for.

The lock and the generation are also kept in a file. Unlike a directory or a name, it outlasts a deletion that
``distroml-run`` undoes. Workers of older versions know only the directory and the names in it.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import time
import uuid
from collections.abc import Callable
from pathlib import Path

from distroml.common.host.marked_processes import kill_marked
from distroml.runtime.script.worker.processes.descendants import KillFailed

END_TIMEOUT_S = 30.0
POLL_S = 0.01
_AT_WORK, _LOCK = "generation-", "lock"
_IDLE, _RECORD_BYTES = 0, 8


class GenerationLock:
    """The locked directory, created in ``root``, of one start of a script. Its processes start out idle."""

    def __init__(self, root: Path) -> None:
        self.directory = root / uuid.uuid4().hex
        # Rename it only once it is locked, or another worker could mistake it for a dead worker's.
        unnamed = root / f".{self.directory.name}"
        unnamed.mkdir(mode=0o700, parents=True)
        self._lock = os.open(unnamed, os.O_RDONLY)
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        self._file_lock = os.open(unnamed / _LOCK, os.O_RDWR | os.O_CREAT, 0o600)
        fcntl.flock(self._file_lock, fcntl.LOCK_EX)
        self._record(_IDLE)
        unnamed.rename(self.directory)

    def begin(self, generation: int) -> None:
        """Mark the script's processes as active in ``generation``."""
        self._record(generation)
        with contextlib.suppress(FileNotFoundError):
            (self.directory / f"{_AT_WORK}{generation}").touch()

    def mark_idle(self) -> None:
        """Mark the script's processes as idle, waiting for the next generation."""
        self._record(_IDLE)
        for marker in self.directory.glob(f"{_AT_WORK}*"):
            marker.unlink(missing_ok=True)

    def end(self) -> None:
        """Remove the directory and release the lock, once the script's processes are gone."""
        os.close(self._file_lock)  # first, since NFS deletes no open file
        shutil.rmtree(self.directory, ignore_errors=True)
        os.close(self._lock)

    def _record(self, generation: int) -> None:
        os.pwrite(self._file_lock, generation.to_bytes(_RECORD_BYTES), 0)


def await_earlier_processes(root: Path, generation: int, check: Callable[[], None]) -> None:
    """Wait until no process of an earlier generation is active. ``check`` may raise to abort the wait.

    Raises:
        KillFailed: some have not ended within ``END_TIMEOUT_S``.
    """
    began_s = time.monotonic()
    for directory in root.glob("[!.]*"):
        while _is_occupied(directory, generation, time.monotonic() - began_s):
            check()
            if time.monotonic() - began_s >= END_TIMEOUT_S:
                raise KillFailed(
                    f"a process of an earlier generation still runs on this node {END_TIMEOUT_S:g} s after it was ended; "
                    f"it has {directory} in its environment"
                )
            time.sleep(POLL_S)


def _is_occupied(directory: Path, generation: int, waited_s: float) -> bool:
    with contextlib.suppress(FileNotFoundError):
        if (file := directory / _LOCK).exists() and is_locked(file):
            return _IDLE < int.from_bytes(file.read_bytes()) < generation
        if is_locked(directory):
            markers = [name for name in os.listdir(directory) if name.startswith(_AT_WORK)]
            return any(int(name.removeprefix(_AT_WORK)) < generation for name in markers)
        if kill_marked(directory, waited_s=waited_s):
            return True
        shutil.rmtree(directory, ignore_errors=True)
    return False


def is_locked(path: Path) -> bool:
    """Return whether some process has an exclusive lock on a file or a directory."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False
