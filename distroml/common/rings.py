"""Round-robin selection from a sequence."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

_T = TypeVar("_T")


def ring_slice(items: Sequence[_T], first: int, count: int) -> list[_T]:
    """Return up to ``count`` items starting at index ``first``, wrapping around but never repeating an item."""
    return [items[(first + offset) % len(items)] for offset in range(min(count, len(items)))]
