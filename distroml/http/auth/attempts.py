"""A per-address rate limit on failed authentication attempts."""

from __future__ import annotations

import math
from typing import Final

from distroml.common.lru import trim

MAX_FAILURES: Final = 10
WINDOW_S: Final = 60.0
MAX_ADDRESSES: Final = 10_000
"""The maximum number of tracked addresses. The one with the oldest window is evicted first."""


class Attempts:
    """Counts each address's failures within ``WINDOW_S`` of its first one. Times are monotonic."""

    def __init__(self) -> None:
        self._windows: dict[str, tuple[float, int]] = {}

    def wait_s(self, address: str, now_s: float) -> int:
        """Return the seconds until the address may try again, or 0 if it is not blocked."""
        ends_s, failures = self._windows.get(address, (now_s, 0))
        return max(0, math.ceil(ends_s - now_s)) if failures >= MAX_FAILURES else 0

    def failed(self, address: str, now_s: float) -> None:
        """Record a failed attempt from the address."""
        ends_s, failures = self._windows.get(address, (now_s, 0))
        if ends_s <= now_s:
            self._windows.pop(address, None)
            ends_s, failures = now_s + WINDOW_S, 0
        self._windows[address] = (ends_s, failures + 1)
        trim(self._windows, MAX_ADDRESSES)
