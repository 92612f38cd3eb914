"""Exponential backoff. Pure: callers sleep, and add jitter from their own generator."""

from __future__ import annotations

from dataclasses import dataclass

_MAX_DOUBLINGS = 64
"""Beyond any limit in use; without it the power overflows after a long outage."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """Pauses that begin at ``first_s`` and double up to ``limit_s``."""

    first_s: float
    limit_s: float

    def pause_s(self, failures: int) -> float:
        """The pause after so many failures in a row; ``first_s`` after one."""
        return min(self.limit_s, self.first_s * 2.0 ** min(failures - 1, _MAX_DOUBLINGS))

    def after(self, pause_s: float) -> float:
        """The pause that follows one of ``pause_s``."""
        return min(self.limit_s, 2 * pause_s)
