"""Whether the launcher that has written a record still runs."""

from __future__ import annotations

from pathlib import Path

from distroml.cli.report.record.format import Launcher
from distroml.common.host.process_tree import pid_space, read_proc


def identity(pid: int) -> str:
    """Return a text that no other process on any host ever has, or an empty one if the process has ended."""
    fields = read_proc(Path(f"/proc/{pid}/stat")).rpartition(b") ")[2].decode().split()
    return f"{pid_space()} {pid} {fields[19]}" if fields and fields[0] != "Z" else ""


def is_running(launcher: Launcher, now: float) -> bool:
    """Return whether a launcher runs. One on another host counts as running until its next write is overdue."""
    if launcher.ending is not None:
        return False
    match launcher.process.rsplit(" ", 2):
        case [space, pid, _] if space == pid_space() and pid.isdecimal():
            return identity(int(pid)) == launcher.process
    return now < launcher.due_at
