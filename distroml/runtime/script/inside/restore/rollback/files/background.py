"""Holds a snapshot back while a save is written in the background, since a resume from it would not write that save again."""

from __future__ import annotations

import time
from collections.abc import Callable

MAX_DELAY_S = 120.0
"""How long one save holds snapshots back. Its thread may be waiting for the training."""
POLL_S = 0.002


class BackgroundSaves:
    """One rank's view of its saves in the background."""

    def __init__(self, is_saving: Callable[[], bool]) -> None:
        self._is_saving = is_saving
        self._since_s: float | None = None

    def hold_back(self) -> bool:
        """Return whether a snapshot should wait."""
        if not self._is_saving():
            self._since_s = None
            return False
        if self._since_s is None:
            self._since_s = time.monotonic()
        return time.monotonic() - self._since_s < MAX_DELAY_S

    def wait(self) -> None:
        while self.hold_back():
            time.sleep(POLL_S)
