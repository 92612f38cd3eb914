"""The lease that limits how long a node may trust its own copy of the tokens.

A partitioned node does not learn of revocations. It therefore accepts credentials only for ``LEASE_S`` after it last
confirmed that its state was up to date; some reads may continue for longer. Requests renew the lease in the background.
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
"""The pause between confirmation attempts. Together the attempts outlast an election."""


class Lease:
    """Tracks when this node last confirmed that its state is current. Concurrent renewals share one read barrier."""

    def __init__(
        self, read_barrier: Callable[[float], Awaitable[None]], monotonic: Callable[[], float]
    ) -> None:
        self._read_barrier = read_barrier
        self._monotonic = monotonic
        self._confirmed_s = -math.inf
        self._renewal: asyncio.Task[bool] | None = None

    def holds(self, max_age_s: float) -> bool:
        """Return whether the state was confirmed within ``max_age_s``, and start a renewal if one is due."""
        age_s = self._monotonic() - self._confirmed_s
        if age_s > RENEW_AFTER_S:
            self._renewing()
        return age_s <= max_age_s

    async def renew_if_older(self, age_s: float) -> None:
        """Try to renew the lease if it was last confirmed more than ``age_s`` ago."""
        if self._monotonic() - self._confirmed_s > age_s:
            await self.renew()

    async def renew(self) -> bool:
        """Start or join a renewal, and return whether it succeeded."""
        return await asyncio.shield(self._renewing())

    async def catch_up(self) -> bool:
        """Wait until the state includes every write acknowledged before this call. Return False on failure."""
        already_renewing = self._renewal is not None and not self._renewal.done()
        if already_renewing and not await self.renew():
            return False
        return await self.renew()

    def _renewing(self) -> asyncio.Task[bool]:
        if self._renewal is None or self._renewal.done():
            self._renewal = asyncio.create_task(self._confirm(), name="lease")
        return self._renewal

    async def _confirm(self) -> bool:
        started_s = self._monotonic()
        for _ in range(CONFIRM_TRIES):
            try:
                await self._read_barrier(CONFIRM_TIMEOUT_S)
            except Unavailable:
                if self._monotonic() - started_s >= CONFIRM_TIMEOUT_S:
                    break
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                self._confirmed_s = started_s
                return True
        return False
