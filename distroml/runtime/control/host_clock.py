"""The clock by which an agent and its workers timestamp events.

It starts at the host's Unix time when the node starts and then runs monotonically, even if the
host's clock is set. The leader knows its offset.
"""

from __future__ import annotations

import os
import time

VARIABLE = "_DISTROML_CLOCK_AHEAD_S"
"""Gives a forkserver the offset of its agent's clock from the time since boot."""
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Keeps running while the host sleeps."""
_AHEAD_S = float(os.environ.get(VARIABLE) or time.time() - time.clock_gettime(_CLOCK))


def host_time() -> float:
    """Unix seconds."""
    return time.clock_gettime(_CLOCK) + _AHEAD_S


def since_boot_s() -> float:
    """How long ago the host was started."""
    return time.clock_gettime(_CLOCK)


def clock_environment() -> dict[str, str]:
    """What a process of this host needs to have the same clock."""
    return {VARIABLE: repr(_AHEAD_S)}
