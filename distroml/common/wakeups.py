"""Timer coalescing for a node's periodic loops.

Waking a process next to busy workers costs more than most iterations of such a loop, so all loops wake at the same
moments.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final

GRIDS_S: Final = (0.2, 0.1)


def aligned_s(interval_s: float, now_s: float) -> float:
    """Return a delay of at most ``interval_s`` that ends on a shared time grid.

    The coarsest grid that divides the interval is used. If no grid divides it, the interval is returned unchanged.
    """
    for grid_s in GRIDS_S:
        steps = round(interval_s / grid_s)
        if steps >= 1 and math.isclose(steps * grid_s, interval_s):
            # A timer may fire a rounding error early, which must not count as the step before.
            return min(interval_s, (math.floor(now_s / grid_s + 1e-4) + steps) * grid_s - now_s)
    return interval_s


async def pause(interval_s: float) -> None:
    """Sleep for at most ``interval_s``, waking together with the other periodic loops."""
    await asyncio.sleep(aligned_s(interval_s, asyncio.get_running_loop().time()))


async def wait_and_clear(event: asyncio.Event, interval_s: float) -> None:
    """Wait until ``event`` is set or the aligned interval has passed, then clear the event.

    Unlike ``asyncio.timeout``, this cancels no task.
    """
    if not event.is_set():
        loop = asyncio.get_running_loop()
        timer = loop.call_later(aligned_s(interval_s, loop.time()), event.set)
        try:
            await event.wait()
        finally:
            timer.cancel()
    event.clear()
