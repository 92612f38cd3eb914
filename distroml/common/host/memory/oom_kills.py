"""What the kernel tells about the processes that it has killed for lack of memory: its counters, and its log."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.host.cgroups import groups_of, read_text
from distroml.common.host.limits import reached_limit_bytes

MAX_LOGGED: Final = 256
MAX_RECORDS: Final = 50_000
"""The most records of the log that are read at once."""
_RECORD_BYTES: Final = 8192
_FIRST_PID_NAMESPACE: Final = "pid:[4026531836]"
"""The namespace whose pids the log uses. The kernel gives it this fixed number."""
_COUNT: Final = re.compile(r"^oom_kill (\d+)$", re.MULTILINE)
_KILLED: Final = re.compile(rb"Killed process (\d+) .*anon-rss:(\d+)kB")
_LIMIT: Final = re.compile(rb";memory: usage \d+kB, limit (\d+)kB")


class Counts(NamedTuple):
    """The numbers of kills so far; None where the kernel does not tell."""

    in_group: int | None
    """The kills of processes in this process's control group, whichever limit was reached."""
    on_host: int | None


class LoggedKill(NamedTuple):
    """One kill in the kernel's log."""

    private_bytes: int
    limit_bytes: int | None
    """The limit of the control group that was full, 0 if the host was, or None if the log does not say."""


class OomKills:
    """A reader of the kernel's counters and log.

    Args:
        root: the file system root; overridden in tests.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self._root, self._groups = root, groups_of("memory", root)
        name = "memory.events" if self._groups.version == 2 else "memory.oom_control"
        self._counter = next((group / name for group, _ in self._groups.read(name)), None)
        self._log: int | None = None
        self.logged: dict[int, LoggedKill] = {}
        """The kills that ``read_log`` has found, by pid."""

    def counts(self) -> Counts:
        in_group = _count_in(self._counter) if self._counter else None
        return Counts(in_group, _count_in(self._root / "proc/vmstat"))

    def reached_limit_bytes(self) -> int:
        """Return the innermost limit that one of this process's control groups has reached, or 0 if none has."""
        version = self._groups.version
        reached = (reached_limit_bytes(group, version) for group in self._groups.directories)
        return next(filter(None, reached), 0)

    def open_log(self, *, from_now: bool) -> bool:
        """Open the log, and return whether this process may read it and sees the same pids as the log."""
        self.close()
        self.logged = {}
        with contextlib.suppress(OSError):
            if os.readlink(self._root / "proc/self/ns/pid") == _FIRST_PID_NAMESPACE:
                self._log = os.open(self._root / "dev/kmsg", os.O_RDONLY | os.O_NONBLOCK)
                os.lseek(self._log, 0, os.SEEK_END if from_now else os.SEEK_SET)
        return self._log is not None

    def read_log(self) -> int:
        """Add the log's new kills to ``logged``, and return their number."""
        count, limit_bytes = 0, None
        for record in self._records():
            if limit := _LIMIT.search(record):
                limit_bytes = int(limit[1]) * 1024
            elif kill := _KILLED.search(record):
                of_host = b";Out of memory" in record
                self.logged[int(kill[1])] = LoggedKill(
                    int(kill[2]) * 1024, 0 if of_host else limit_bytes
                )
                count += 1
        self.logged = dict(list(self.logged.items())[-MAX_LOGGED:])
        return count

    def close(self) -> None:
        if self._log is not None:
            os.close(self._log)
            self._log = None

    def _records(self) -> list[bytes]:
        records: list[bytes] = []
        for _ in range(MAX_RECORDS if self._log is not None else 0):
            try:
                data = os.read(self._log or 0, _RECORD_BYTES)
            except BrokenPipeError:  # records were overwritten; the next read goes on after them
                continue
            except OSError:
                break
            if not data:
                break
            records += data.splitlines()
        return records


def _count_in(file: Path) -> int | None:
    match = _COUNT.search(read_text(file))
    return int(match[1]) if match else None
