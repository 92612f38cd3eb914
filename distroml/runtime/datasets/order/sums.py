"""Memory-efficient prefix sums."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from distroml.runtime.datasets.order import paging
from distroml.runtime.datasets.order.keyed import Numbers

PLAIN_COUNTS = 2**20
"""The array length up to which every prefix sum is stored in full, which is fastest."""
_SHIFTS: Final = range(7)


def begins_of(sizes: Sequence[int] | NDArray[Any]) -> Numbers:
    """Return the start offsets of consecutive runs with the given sizes, followed by the total."""
    return np.concatenate([[0], np.cumsum(sizes, dtype=np.int64)])


def runs(firsts: Numbers, counts: Numbers) -> Numbers:
    """Concatenate ``range(firsts[i], firsts[i] + counts[i])`` for all i."""
    begins = begins_of(counts)
    return np.repeat(firsts - begins[:-1], counts) + np.arange(begins[-1])


class PrefixSums:
    """Compact prefix sums over an array of counts, such as the id of each chunk's first sample.

    At least every 64th sum is stored in full, and the others as offsets from the preceding full sum.

    Args:
        counts: the values to sum, each at least 1.
    """

    def __init__(self, counts: NDArray[Any]) -> None:
        self._count = len(counts)
        largest = max((int(block.max()) for block in paging.blocks(counts)), default=0)
        shift = min(_SHIFTS, key=lambda bits: _distance_type(largest, bits).itemsize + 8 / 2**bits)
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
        """Return ``sum(counts[:place])`` for each place, which may range from 0 to ``len(self)``."""
        sums: Numbers = self._whole[places >> self._shift] + self._distances[places]
        return sums

    def find(self, numbers: Numbers) -> Numbers:
        """Return, for each number, the largest index whose prefix sum does not exceed it."""
        places = (self._whole.searchsorted(numbers, "right") - 1) << self._shift
        for bit in reversed(range(self._shift)):
            candidates = np.minimum(places + (1 << bit), self._count)
            places = np.where(self.before(candidates) <= numbers, candidates, places)
        return places


def _distance_type(largest: int, shift: int) -> np.dtype[Any]:
    farthest = largest * ((1 << shift) - 1)
    return np.min_scalar_type(farthest) if farthest < 2**32 else np.dtype(np.int64)
