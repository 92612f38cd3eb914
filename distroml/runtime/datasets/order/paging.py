"""Reads arrays that may be memory-mapped, without keeping them resident.

A mapped page counts toward the process's memory from its first use until it is released to the page cache. Releasing
has no effect on arrays in ordinary memory.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

BLOCK_ROWS = 2**16
_PICKED_AT_ONCE: Final = 64


def release_pages(values: NDArray[Any] | memoryview) -> None:
    """Release all resident pages of the memory map behind ``values``, which stay readable."""
    owner: Any = values
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    if isinstance(owner, mmap.mmap):
        owner.madvise(mmap.MADV_DONTNEED)


def blocks(values: NDArray[Any]) -> Iterator[NDArray[Any]]:
    """Yield an array in blocks of ``BLOCK_ROWS`` rows, releasing mapped pages after each."""
    for first in range(0, len(values), BLOCK_ROWS):
        yield values[first : first + BLOCK_ROWS]
        release_pages(values)


def picked(values: NDArray[Any], places: NDArray[np.int64]) -> NDArray[Any]:
    """Return ``values[places]`` for scattered indices, releasing mapped pages along the way."""
    result = np.empty(len(places), values.dtype)
    for first in range(0, len(places), _PICKED_AT_ONCE):
        block = slice(first, first + _PICKED_AT_ONCE)
        result[block] = values[places[block]]
        release_pages(values)
    return result
