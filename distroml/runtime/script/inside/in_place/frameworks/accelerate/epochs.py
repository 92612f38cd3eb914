"""``distroml.epochs``, the epoch range that lets an Accelerate loop recover in place."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from types import FrameType

follow: Callable[[range, FrameType], Iterable[int]] | None = None
"""The hook through which ``distroml.epochs`` makes an Accelerate loop recoverable in place.

It receives the epoch range and the caller's frame, and returns the iterable for the script to loop over. It is None
until a script with recovery in place imports Accelerate.
"""


def epochs(start: int, stop: int | None = None, /) -> Iterable[int]:
    """Return the epoch numbers for an Accelerate loop, like ``range(stop)`` or ``range(start, stop)``.

    In a job with ``--in-place``, a process that replaces a lost one resumes at the epoch and batch that the lost
    process had reached. Anywhere else, the result is a plain ``range``.
    """
    numbers = range(start) if stop is None else range(start, stop)
    return numbers if follow is None else follow(numbers, sys._getframe(1))
