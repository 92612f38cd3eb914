"""Exponential backoff. This module only computes delays; callers sleep and add their own jitter."""

from __future__ import annotations

from dataclasses import dataclass

_MAX_DOUBLINGS = 64
"""Cap on the exponent, which would overflow after a long outage. It is high enough to reach any limit in use."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """A schedule of delays that start at ``first_s`` and double up to ``limit_s``."""

    first_s: float
    limit_s: float

    def pause_s(self, failures: int) -> float:
        """Return the delay after ``failures`` consecutive failures, which is ``first_s`` after the first."""
        return min(self.limit_s, self.first_s * 2.0 ** min(failures - 1, _MAX_DOUBLINGS))

    def after(self, pause_s: float) -> float:
        """Return the next delay, given that the previous one was ``pause_s``."""
        return min(self.limit_s, 2 * pause_s)
