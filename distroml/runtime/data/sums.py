"""Prefix sums of many counts in little memory. Pure."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from distroml.runtime.data import paging
from distroml.runtime.data.keyed import Numbers

PLAIN_COUNTS = 2**20
"""Up to here each sum is kept whole, which is the fastest."""
_SHIFT: Final = 6


class PrefixSums:
    """Such as the id of each chunk's first sample. Every 64th sum is kept whole, and the others as their distance from it.

    Args:
        counts: each at least 1.
    """

    def __init__(self, counts: NDArray[Any]) -> None:
        self._count = len(counts)
        self._shift = shift = _SHIFT if len(counts) > PLAIN_COUNTS else 0
        largest = max((int(block.max()) for block in paging.blocks(counts)), default=0)
        farthest = largest * ((1 << shift) - 1)
        narrow = np.min_scalar_type(farthest) if farthest < 2**32 else np.dtype(np.int64)
        self._whole = np.zeros((len(counts) >> shift) + 1, np.int64)
        self._distances = np.zeros(len(counts) + 1, narrow)
        self.total, done = 0, 0
        for block in paging.blocks(counts):
            places = np.arange(done + 1, done + 1 + len(block))
            sums = self.total + np.cumsum(block, dtype=np.int64)
            is_whole = places & ((1 << shift) - 1) == 0
            self._whole[places[is_whole] >> shift] = sums[is_whole]
            self._distances[places] = sums - self._whole[places >> shift]
            self.total, done = int(sums[-1]), done + len(block)

    def __len__(self) -> int:
        return self._count

    def before(self, places: Numbers) -> Numbers:
        """The sum of the counts before each place, from 0 to ``len(self)``."""
        sums: Numbers = self._whole[places >> self._shift] + self._distances[places]
        return sums

    def find(self, numbers: Numbers) -> Numbers:
        """The last place before which the sum is not above each number."""
        places = (self._whole.searchsorted(numbers, "right") - 1) << self._shift
        for bit in reversed(range(self._shift)):
            further = np.minimum(places + (1 << bit), self._count)
            places = np.where(self.before(further) <= numbers, further, places)
        return places
