"""The launcher's own messages and exit codes. Messages go to stderr, since stdout belongs to the script."""

from __future__ import annotations

import contextlib
import os

PROGRAM = "distroml-run"
FAILED_EXIT = 1
"""torchrun's exit code after any failure or handled signal, whatever the ranks exited with."""
USAGE_EXIT = 2


def say(text: str) -> None:
    """Print a line to standard error, prefixed with the launcher's name."""
    write(2, f"{PROGRAM}: {text}\n".encode(errors="backslashreplace"))


def write(descriptor: int, data: bytes) -> None:
    """Write all of ``data`` to a descriptor, ignoring errors, since a closed or full stream must not fail a run."""
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(descriptor, data) :]
