"""Going through arrays that may be mapped from a file, without having them all in memory.

A page of a map counts as the process's memory from its first use until it is released to the kernel's cache. For arrays
in ordinary memory, releasing does nothing.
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
    """Release all pages of the map that these values lie in. They stay readable."""
    owner: Any = values
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    if isinstance(owner, mmap.mmap):
        owner.madvise(mmap.MADV_DONTNEED)


def blocks(values: NDArray[Any]) -> Iterator[NDArray[Any]]:
    """One after the other; each is released when the next is asked for."""
    for first in range(0, len(values), BLOCK_ROWS):
        yield values[first : first + BLOCK_ROWS]
        release_pages(values)


def picked(values: NDArray[Any], places: NDArray[np.int64]) -> NDArray[Any]:
    """``values[places]``, for places that are far apart."""
    found = np.empty(len(places), values.dtype)
    for first in range(0, len(places), _PICKED_AT_ONCE):
        some = slice(first, first + _PICKED_AT_ONCE)
        found[some] = values[places[some]]
        release_pages(values)
    return found
