"""Cleanup of the demo's processes, which are recognized by an environment variable.

Run as a program, this module is a watchdog, the sentry. It waits until its standard input closes, which happens however
the demo exits, and then kills every process that still has the variable.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import uuid
from pathlib import Path

VARIABLE = "DEMO_RUN_ID"
SENTRY_TIMEOUT_S = 10.0
_PROC = Path("/proc")


class Mark:
    """An environment variable that marks all descendant processes, whatever their process group or parent.

    Where there is no /proc (macOS) nothing is recognised: nodes end their own workers there.
    """

    def __init__(self, value: str = "") -> None:
        self._value = value or uuid.uuid4().hex
        self._sentry: subprocess.Popen[bytes] | None = None

    @property
    def environ(self) -> dict[str, str]:
        """The environment variables that mark a process."""
        return {VARIABLE: self._value}

    def on(self, pid: int) -> bool:
        """Return whether a running process has this environment variable. Without /proc, always return ``True``."""
        if not _has_proc():
            return True
        wanted = f"{VARIABLE}={self._value}".encode()
        try:
            return wanted in (_PROC / str(pid) / "environ").read_bytes().split(b"\0")
        except OSError:
            return False

    def kill_all(self) -> list[int]:
        """Send SIGKILL to every other process that has this environment variable, and return their pids."""
        if not _has_proc():
            return []
        pids = [int(entry.name) for entry in _PROC.iterdir() if entry.name.isdigit()]
        return [pid for pid in pids if pid != os.getpid() and self.on(pid) and kill(pid)]

    def post_sentry(self) -> None:
        """Start a watchdog process that kills the demo's processes if this one dies first."""
        self._sentry = subprocess.Popen(
            [sys.executable, "-m", "distroml.local_cluster.demo.leftovers", self._value],
            stdin=subprocess.PIPE,
            start_new_session=True,
        )

    def dismiss_sentry(self) -> None:
        """Have the watchdog process kill any of the demo's remaining processes, and wait for it to exit."""
        sentry, self._sentry = self._sentry, None
        if sentry is not None and sentry.stdin is not None:
            sentry.stdin.close()
            sentry.wait(SENTRY_TIMEOUT_S)


def kill(pid: int) -> bool:
    """Send SIGKILL to a process, and return whether it still existed."""
    try:
        os.kill(pid, signal.SIGKILL)
    except ProcessLookupError:
        return False
    return True


def _has_proc() -> bool:
    return (_PROC / "self/environ").exists()


if __name__ == "__main__":
    sys.stdin.buffer.read()
    Mark(sys.argv[1]).kill_all()
