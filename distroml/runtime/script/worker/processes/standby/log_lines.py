"""The lines about standby processes in a rank's log, and on the terminal."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.worker.processes.program import Launch
from distroml.runtime.script.worker.progress.failure import end_of_file


def log_line(text: str) -> None:
    """Log ``text`` on a new line, even if the script's progress bar occupies the current one."""
    last = end_of_file(Path("/proc/self/fd/1"))[-1:]
    say(("" if last in ("", "\n") else "\n") + f"distroml: {text}")


def tell_host(launch: Launch, text: str) -> None:
    """Log ``text``, and show it on the terminal of ``distroml-run`` if this is the first rank of its host."""
    log_line(text)
    if launch.streams and launch.environment.get("LOCAL_RANK", "0") == "0":
        with contextlib.suppress(OSError):
            os.write(launch.streams[2], f"distroml-run: {text}\n".encode())
