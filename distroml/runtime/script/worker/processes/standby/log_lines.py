"""The lines about standby processes in a rank's log."""

from __future__ import annotations

from pathlib import Path

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.worker.progress.failure import end_of_file


def log_line(text: str) -> None:
    """Log ``text`` on a new line, even if the script's progress bar occupies the current one."""
    last = end_of_file(Path("/proc/self/fd/1"))[-1:]
    say(("" if last in ("", "\n") else "\n") + f"distroml: {text}")
