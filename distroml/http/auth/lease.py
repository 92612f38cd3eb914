"""How long a node may trust its own copy of the tokens.

A node that is cut off does not learn of revocations. So it accepts credentials only for ``LEASE_S``
after it last knew that its state was up to date; some reads may continue for longer. Requests renew the
lease in the background.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final

from distroml.errors import Unavailable

LEASE_S: Final = 10.0
RENEW_AFTER_S: Final = 2.0
CONFIRM_TIMEOUT_S: Final = 2.0
CONFIRM_TRIES: Final = 10
RETRY_PAUSE_S: Final = 0.1
"""Together the tries outlast an election."""


class Lease:
    """Any number of requests share one read barrier at a time."""

    def __init__(
        self, read_barrier: Callable[[float], Awaitable[None]], monotonic: Callable[[], float]
    ) -> None:
        self._read_barrier = read_barrier
        self._monotonic = monotonic
        self._confirmed_s = -math.inf
        self._renewal: asyncio.Task[bool] | None = None

    def holds(self, max_age_s: float) -> bool:
        """Whether the state is that recent. Begins a renewal when that is due."""
        age_s = self._monotonic() - self._confirmed_s
        if age_s > RENEW_AFTER_S:
            self._renewing()
        return age_s <= max_age_s

    async def renew_if_older(self, age_s: float) -> None:
        """Try to renew it, unless it is that recent."""
        if self._monotonic() - self._confirmed_s > age_s:
            await self.renew()

    async def renew(self) -> bool:
        """Wait for a renewal. Returns whether there was one."""
        return await asyncio.shield(self._renewing())

    async def catch_up(self) -> bool:
        """Wait until the state has all that was acknowledged before this call. Returns whether it has."""
        began_earlier = self._renewal is not None and not self._renewal.done()
        if began_earlier and not await self.renew():
            return False
        return await self.renew()

    def _renewing(self) -> asyncio.Task[bool]:
        if self._renewal is None or self._renewal.done():
            self._renewal = asyncio.create_task(self._confirm(), name="lease")
        return self._renewal

    async def _confirm(self) -> bool:
        began_s = self._monotonic()
        for _ in range(CONFIRM_TRIES):
            try:
                await self._read_barrier(CONFIRM_TIMEOUT_S)
            except Unavailable:
                if self._monotonic() - began_s >= CONFIRM_TIMEOUT_S:
                    break
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                self._confirmed_s = began_s
                return True
        return False
