"""Prefix sums of many counts in little memory. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from distroml.runtime.datasets.order import paging
from distroml.runtime.datasets.order.keyed import Numbers

PLAIN_COUNTS = 2**20
"""Up to here each sum is kept whole, which is the fastest."""
_SHIFTS: Final = range(7)


def begins_of(sizes: Sequence[int] | NDArray[Any]) -> Numbers:
    """Where each of these runs begins if they follow each other, and where the last one ends."""
    return np.concatenate([[0], np.cumsum(sizes, dtype=np.int64)])


def runs(firsts: Numbers, counts: Numbers) -> Numbers:
    """``counts[i]`` numbers from ``firsts[i]`` on, for each i."""
    begins = begins_of(counts)
    return np.repeat(firsts - begins[:-1], counts) + np.arange(begins[-1])


class PrefixSums:
    """Such as the id of each chunk's first sample. Some sums are kept whole, at least every 64th, and the others as
    their distance from the last of those.

    Args:
        counts: each at least 1.
    """

    def __init__(self, counts: NDArray[Any]) -> None:
        self._count = len(counts)
        largest = max((int(block.max()) for block in paging.blocks(counts)), default=0)
        shift = min(_SHIFTS, key=lambda one: _distance_type(largest, one).itemsize + 8 / 2**one)
        self._shift = shift = shift if len(counts) > PLAIN_COUNTS else 0
        self._whole = np.zeros((len(counts) >> shift) + 1, np.int64)
        self._distances = np.zeros(len(counts) + 1, _distance_type(largest, shift))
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

    @property
    def nbytes(self) -> int:
        return self._whole.nbytes + self._distances.nbytes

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


def _distance_type(largest: int, shift: int) -> np.dtype[Any]:
    farthest = largest * ((1 << shift) - 1)
    return np.min_scalar_type(farthest) if farthest < 2**32 else np.dtype(np.int64)
