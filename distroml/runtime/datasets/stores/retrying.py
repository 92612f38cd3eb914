"""Retries while a store, or the node in front of it, is unavailable."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import TypeVar

from distroml.errors import DataAway

AWAY_LIMIT_S = 3600.0
"""How long a reader retries one request."""
FIRST_PAUSE_S, MAX_PAUSE_S = 0.1, 5.0

_T = TypeVar("_T")
_jitter = random.SystemRandom()  # the global generator is seeded, and belongs to the user's code


def retried(
    call: Callable[[], _T],
    is_wanted: Callable[[], bool],
    note: Callable[[str], None],
    sleep: Callable[[float], object] = time.sleep,
) -> _T:
    """Run ``call``, retrying on ``DataAway`` with jittered exponential backoff, and return its result.

    Args:
        is_wanted: returns whether to make another attempt.
        note: receives the message of each failure, and may raise to stop the retries.

    Raises:
        DataAway: ``is_wanted`` returned False.
    """
    pause_s = FIRST_PAUSE_S
    while is_wanted():
        try:
            return call()
        except DataAway as error:
            note(error.detail)
        sleep(pause_s * _jitter.uniform(0.5, 1.0))
        pause_s = min(MAX_PAUSE_S, 2 * pause_s)
    raise DataAway("The dataset was closed while it was being read.")
