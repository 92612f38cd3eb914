"""Taking turns among more items than can be served at once."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

_T = TypeVar("_T")


def ring_slice(items: Sequence[_T], first: int, count: int) -> list[_T]:
    """Up to ``count`` items from position ``first`` on, each at most once. After the last item comes the first."""
    return [items[(first + offset) % len(items)] for offset in range(min(count, len(items)))]
