"""The hook through which ``distroml.epochs(n)`` lets an Accelerate loop recover in place."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import FrameType

follow: Callable[[range, Iterable[int], FrameType], Iterable[int]] | None = None
"""A function that takes the epoch range, an iterable over it and the caller's frame, and returns what the script loops over.

It is None until a script with recovery in place imports Accelerate.
"""
