"""Waiting in loops that have work both after an event and at intervals."""

from __future__ import annotations

import asyncio


async def wait_and_clear(event: asyncio.Event, timeout_s: float) -> None:
    """Return once ``event`` is set or the time is up, with the event cleared.

    ``asyncio.timeout`` would cancel the task each time, which costs more than most rounds of such a loop.
    """
    if not event.is_set():
        timer = asyncio.get_running_loop().call_later(timeout_s, event.set)
        try:
            await event.wait()
        finally:
            timer.cancel()
    event.clear()
