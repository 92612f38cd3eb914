"""Timeouts and progress messages for a launcher's waits."""

from __future__ import annotations

import math
import time
from typing import Final

from distroml.launcher.console import say

SILENT_S: Final = 5.0
"""Minimum time before a wait, or a change in its reason, is reported."""
REPEAT_S: Final = 60.0


class Wait:
    """A timer that bounds a wait and periodically reports it. ``key`` names its limit in ``--rdzv-conf``."""

    def __init__(self, limit_s: float, key: str = "") -> None:
        self._limit_s, self._key = limit_s, key
        self._since_s = self._said_s = math.inf
        self._said = ""

    def reset(self) -> None:
        self._since_s, self._said = math.inf, ""

    def overdue(self, what: str, *, quietly: bool = False) -> str:
        """Start or continue waiting, and return an error message after the timeout, else an empty string.

        This does not block. ``what`` describes the awaited event in messages, and ``quietly`` suppresses the periodic
        ones.
        """
        now_s = time.monotonic()
        if self._since_s == math.inf:
            self._since_s = self._said_s = now_s
        left_s = self._since_s + self._limit_s - now_s
        if left_s <= 0:
            setting = f" (--rdzv-conf {self._key})" if self._key else ""
            return f"Gave up after {self._limit_s:g} s{setting} of waiting for {what}."
        if not quietly and now_s - self._said_s >= (REPEAT_S if what == self._said else SILENT_S):
            self._said, self._said_s = what, now_s
            say(f"waiting up to {math.ceil(left_s)} s for {what}")
        return ""
