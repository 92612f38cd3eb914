"""How a node's periodic loops wait. Waking a process beside busy workers costs more than most rounds of such a loop do, so
they all wake at the same moments."""

from __future__ import annotations

import asyncio
import math
from typing import Final

GRIDS_S: Final = (0.2, 0.1)


def aligned_s(interval_s: float, now_s: float) -> float:
    """The pause until the last point within an interval of the coarsest grid that divides it. Other intervals are kept."""
    for grid_s in GRIDS_S:
        steps = round(interval_s / grid_s)
        if steps >= 1 and math.isclose(steps * grid_s, interval_s):
            # A timer may fire a rounding error early, which must not count as the step before.
            return min(interval_s, (math.floor(now_s / grid_s + 1e-4) + steps) * grid_s - now_s)
    return interval_s


async def pause(interval_s: float) -> None:
    """Sleep between two rounds, for at most ``interval_s``."""
    await asyncio.sleep(aligned_s(interval_s, asyncio.get_running_loop().time()))


async def wait_and_clear(event: asyncio.Event, interval_s: float) -> None:
    """As ``pause``, or until ``event`` is set; it is cleared. Unlike ``asyncio.timeout``, this cancels no task."""
    if not event.is_set():
        loop = asyncio.get_running_loop()
        timer = loop.call_later(aligned_s(interval_s, loop.time()), event.set)
        try:
            await event.wait()
        finally:
            timer.cancel()
    event.clear()
