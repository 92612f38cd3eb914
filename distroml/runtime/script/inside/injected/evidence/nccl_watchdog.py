"""Shortens the minute for which NCCL's watchdog sleeps after an error, before it ends the process.

The pause lets torch write its Flight Recorder to a file, which a few seconds suffice for. All GPUs idle meanwhile.
"""

from __future__ import annotations

import os

VARIABLE = "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"
DUMP_MS = 1000
SLEEPS = 4
"""The watchdog sleeps this many times as long as the variable says."""
_put_variable = os.putenv
"""The original function. ``Imports`` counts calls of its wrapper as the script's."""


def shorten() -> None:
    """Shorten the pause in the groups that are made from now on, unless the user has chosen one."""
    if VARIABLE not in os.environ:
        _put_variable(
            VARIABLE, str(DUMP_MS)
        )  # torch reads it natively, and the script sees no change


def pause_s() -> float:
    """Return how long the watchdog sleeps after an error."""
    chosen = os.environ.get(VARIABLE, "")
    return SLEEPS * (int(chosen) if chosen.isdecimal() else DUMP_MS) / 1000
