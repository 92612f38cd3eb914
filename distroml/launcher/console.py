"""The launcher's own messages and exit codes. Messages go to stderr, since stdout belongs to the script."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections import deque
from collections.abc import Sequence

from distroml.cli.report.verdicts import COLUMNS as _TERMINAL_COLUMNS

PROGRAM = "distroml-run"
FAILED_EXIT = 1
"""torchrun's exit code after any failure or handled signal, whatever the ranks exited with."""
USAGE_EXIT = 2
PREFIX = f"{PROGRAM}: "
COLUMNS = _TERMINAL_COLUMNS - len(PREFIX)
"""The width to which the lines for ``tell`` are wrapped."""
MAX_REMEMBERED = 200

_said: deque[tuple[float, tuple[str, ...]]] = deque(maxlen=MAX_REMEMBERED)


def host_name() -> str:
    """Return this host's name as messages and records give it, without its domain."""
    return socket.gethostname().partition(".")[0]


def say(text: str) -> None:
    """Print a line to standard error, prefixed with the launcher's name."""
    tell([text])


def tell(lines: Sequence[str], *, is_repetition: bool = False) -> None:
    """Print lines that belong together with one write, so that no rank's output comes between them.

    Args:
        is_repetition: whether another launcher prints them to the same file. They then only go into this host's record.
    """
    if lines:
        _said.append((time.time(), tuple(lines)))
    if lines and not is_repetition:
        text = "".join(f"{PREFIX}{line}\n" for line in lines)
        write(2, text.encode(errors="backslashreplace"))


def said() -> list[tuple[float, tuple[str, ...]]]:
    """Return the launcher's newest messages, oldest first, each with its Unix time."""
    return list(_said.copy())


def write(descriptor: int, data: bytes) -> None:
    """Write all of ``data`` to a descriptor, ignoring errors, since a closed or full stream must not fail a run."""
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(descriptor, data) :]
