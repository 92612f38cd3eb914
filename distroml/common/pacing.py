"""Pacing for long computations in a thread, so that they do not starve the event loop."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Final, TypeVar

ITEMS_PER_SLICE: Final = 256
PAUSE_S: Final = 0.002

_T = TypeVar("_T")


def paced(items: Iterable[_T]) -> Iterator[_T]:
    """Yield the items, sleeping briefly after every ``ITEMS_PER_SLICE`` to release the GIL.

    If a thread never pauses, the event loop waits 5 ms for the GIL after each system call, which delays heartbeats.
    """
    for count, item in enumerate(items):
        if count and not count % ITEMS_PER_SLICE:
            time.sleep(PAUSE_S)
        yield item
