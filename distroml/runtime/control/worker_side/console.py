"""Writes the runtime's own messages to a worker's log.

This bypasses ``sys.stdout``, which user code may replace, close or fill. Logging must never fail for such a reason,
since the worker may hold minutes of unsaved training.
"""

from __future__ import annotations

import contextlib
import os

from distroml.common.host.marked_processes import LAUNCHER

STDOUT, STDERR = 1, 2
MAX_LINE_BYTES = 1024 * 1024
"""The length at which a message is truncated, since a user's error text can be of any size."""

# Under distroml-run, a script's stdout is the user's own.
_log = STDERR if LAUNCHER in os.environ else STDOUT


def attach(descriptor: int) -> None:
    """Direct ``say`` to a file descriptor, which must stay open."""
    global _log
    _log = descriptor


def say(text: str) -> None:
    """Write ``text`` as one line to the worker's log, ignoring I/O and encoding errors."""
    data = text.removesuffix("\n").encode(errors="backslashreplace")[:MAX_LINE_BYTES] + b"\n"
    with contextlib.suppress(OSError):
        while data and (written := os.write(_log, data)):
            data = data[written:]
