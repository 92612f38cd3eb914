"""Monitors whether a directory is writable and how much free space it has."""

from __future__ import annotations

import os
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from distroml.common import files
from distroml.model.reports import DiskFact

POLL_S: Final = 1.0
POLLS_PER_WRITE: Final = 15
"""The number of polls per test write. Only a write reveals a quota or a failing or hung device."""
HANG_S: Final = 20.0
"""The time after which a disk counts as hung. Checkpoints can delay a healthy sync by seconds."""
FULL_BYTES: Final = 2**20
FULL_INODES: Final = 16
"""The free inode count below which, as below ``FULL_BYTES``, no worker could start."""


class DiskWatch:
    """A health monitor for one directory's disk. It polls in a thread, since any call may hang.

    Args:
        use: the disk's name in reports, such as "data" or "store".
        mark: a path that exists while the disk is mounted. If None, the directory may be missing.
        tend: a callback that runs in the thread before each poll.
    """

    def __init__(
        self,
        use: str,
        directory: Path,
        *,
        mark: Path | None,
        tend: Callable[[], None] = lambda: None,
    ) -> None:
        self._directory, self._mark, self._tend = directory, mark, tend
        self._fact = DiskFact(use=use)
        self._looks_since_s: float | None = None
        self._stopped = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._run, name=f"disk-{self._fact.use}", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def fact(self) -> DiskFact:
        """Return the latest disk status without blocking, marked as hung if the poll is overdue."""
        since_s = self._looks_since_s
        if since_s is not None and time.monotonic() - since_s > HANG_S:
            hangs = f"the disk of {self._directory} has not responded for over {HANG_S:g} s"
            return replace(self._fact, trouble=hangs)
        return self._fact

    def _run(self) -> None:
        polls = 0
        while not self._stopped.is_set():
            self._looks_since_s = time.monotonic()
            self._tend()
            self._fact = self._probe(
                writes=polls % POLLS_PER_WRITE == 0 or bool(self._fact.trouble)
            )
            self._looks_since_s = None
            polls += 1
            self._stopped.wait(POLL_S)

    def _probe(self, *, writes: bool) -> DiskFact:
        fact = DiskFact(use=self._fact.use)
        try:
            if self._mark is None and not self._directory.exists():
                return fact
            if self._mark is not None and not self._mark.exists():
                return replace(fact, trouble=f"{self._mark} is gone: is its disk mounted?")
            space = os.statvfs(self._directory)
            fact = replace(
                fact,
                size_bytes=space.f_blocks * space.f_frsize,
                free_bytes=space.f_bavail * space.f_frsize,
                inodes=space.f_files,
                free_inodes=space.f_favail,
            )
            if shortage := _shortage(fact, is_read_only=bool(space.f_flag & os.ST_RDONLY)):
                return replace(fact, trouble=f"the disk of {self._directory} {shortage}")
            if writes:
                with tempfile.TemporaryFile(dir=self._directory, buffering=0) as file:
                    file.write(b"\n")
                    files.sync(file.fileno(), data_only=True)
        except OSError as error:
            return replace(fact, trouble=f"{self._directory} cannot be written: {error.strerror}")
        return fact


def _shortage(fact: DiskFact, *, is_read_only: bool) -> str:
    if is_read_only:
        return "is read-only"
    if fact.size_bytes and fact.free_bytes < FULL_BYTES:
        return "is full"
    return "has no inodes left" if fact.inodes and fact.free_inodes < FULL_INODES else ""
