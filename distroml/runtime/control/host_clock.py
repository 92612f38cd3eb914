"""The clock by which an agent and its workers timestamp events.

It starts at the host's Unix time when the node starts and then runs monotonically, even if the
host's clock is set. The leader knows its offset.
"""

from __future__ import annotations

import os
import time

VARIABLE = "_DISTROML_CLOCK_AHEAD_S"
"""The variable that passes the offset between ``host_time`` and boot time to a forkserver."""
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""A monotonic clock that, where supported, keeps running while the host is suspended."""
_AHEAD_S = float(os.environ.get(VARIABLE) or time.time() - time.clock_gettime(_CLOCK))


def host_time() -> float:
    """Return the current Unix time from a monotonic clock shared by an agent and its workers."""
    return time.clock_gettime(_CLOCK) + _AHEAD_S


def since_boot_s() -> float:
    """Return the seconds since the host booted."""
    return time.clock_gettime(_CLOCK)


def clock_environment() -> dict[str, str]:
    """Return the environment variables that make a child process use the same ``host_time``."""
    return {VARIABLE: repr(_AHEAD_S)}
