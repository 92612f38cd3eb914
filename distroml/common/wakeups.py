"""Timer coalescing for a node's periodic loops.

Waking a process next to busy workers costs more than most iterations of such a loop, so all loops wake at the same
moments. While a node is calm, which only the sole node of a ``distroml-run`` can be, they wake every ``CALM_S``.
"""

from __future__ import annotations

import asyncio
import math
from typing import Final
from weakref import WeakKeyDictionary

GRIDS_S: Final = (0.2, 0.1)
CALM_S: Final = 3.0
"""The interval of the rounds of a calm host. They begin at its multiples on the monotonic clock, in all processes."""
_calm: WeakKeyDictionary[asyncio.AbstractEventLoop, set[asyncio.Event]] = WeakKeyDictionary()
"""The event loops that are calm, each with the events whose waits have been prolonged."""


def is_calm() -> bool:
    return asyncio.get_running_loop() in _calm


def set_calm(calm: bool) -> None:
    """Slow the periodic loops of the running event loop down to calm rounds, or wake all that were slowed down."""
    loop = asyncio.get_running_loop()
    if calm:
        _calm.setdefault(loop, set())
    else:
        for event in _calm.pop(loop, ()):
            event.set()


def until_calm_round_s(now_s: float, interval_s: float = CALM_S) -> float:
    """Return the delay until the next calm round, or until a later one for an interval of several rounds."""
    rounds = math.ceil(interval_s / CALM_S)
    return (math.floor(now_s / CALM_S + 1e-3) + rounds) * CALM_S - now_s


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
    """Sleep for at most ``interval_s``, or until a calm round, waking together with the other periodic loops."""
    await wait_and_clear(asyncio.Event(), interval_s)


async def wait_and_clear(event: asyncio.Event, interval_s: float) -> None:
    """Wait until ``event`` is set or the aligned interval has passed, then clear the event.

    Unlike ``asyncio.timeout``, this cancels no task.
    """
    if not event.is_set():
        loop = asyncio.get_running_loop()
        now_s, is_slow = loop.time(), loop in _calm
        delay_s = until_calm_round_s(now_s, interval_s) if is_slow else aligned_s(interval_s, now_s)
        timer, prolonged = loop.call_later(delay_s, event.set), _calm.get(loop, set())
        prolonged.add(event)
        try:
            await event.wait()
        finally:
            timer.cancel()
            prolonged.discard(event)
    event.clear()
