"""A limit on wrong credentials per address."""

from __future__ import annotations

import math
from typing import Final

from distroml.common.lru import trim

MAX_FAILURES: Final = 10
WINDOW_S: Final = 60.0
MAX_ADDRESSES: Final = 10_000
"""The address whose window began first is evicted first."""


class Attempts:
    """Counts each address's failures within ``WINDOW_S`` of its first one. Times are monotonic."""

    def __init__(self) -> None:
        self._windows: dict[str, tuple[float, int]] = {}

    def wait_s(self, address: str, now_s: float) -> int:
        """How long until the address may try again; 0: it may now."""
        ends_s, failures = self._windows.get(address, (now_s, 0))
        return max(0, math.ceil(ends_s - now_s)) if failures >= MAX_FAILURES else 0

    def failed(self, address: str, now_s: float) -> None:
        """Count a failure."""
        ends_s, failures = self._windows.get(address, (now_s, 0))
        if ends_s <= now_s:
            self._windows.pop(address, None)
            ends_s, failures = now_s + WINDOW_S, 0
        self._windows[address] = (ends_s, failures + 1)
        trim(self._windows, MAX_ADDRESSES)
