"""For the code of a job: the death of one worker, at a place that no load can shift."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

MARKER = "DIED_MARKER"
"""The variable that names a file, which the worker leaves behind."""


def die_once() -> None:
    """Kill the first process that calls this, if it has the variable."""
    if MARKER in os.environ:
        with suppress(FileExistsError):
            Path(os.environ[MARKER]).touch(exist_ok=False)
            os.kill(os.getpid(), signal.SIGKILL)
