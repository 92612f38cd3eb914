"""``distroml.epochs``."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from types import FrameType

follow: Callable[[range, FrameType], Iterable[int]] | None = None
"""Set once a script that recovers in place has imported Accelerate."""


def epochs(start: int, stop: int | None = None, /) -> Iterable[int]:
    """The epochs of a loop on Accelerate: ``range(stop)`` or ``range(start, stop)``.

    In a job with ``--in-place``, the process that replaces a lost one begins at the batch where that one was. Anywhere
    else this is the ``range`` itself.
    """
    numbers = range(start) if stop is None else range(start, stop)
    return numbers if follow is None else follow(numbers, sys._getframe(1))
