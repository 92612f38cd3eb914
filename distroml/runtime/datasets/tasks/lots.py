"""Divides a task into lots, its units of work and recovery, and assigns them to ranks."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import ArrayLike

MAX_LOTS = 4096
"""The maximum number of lots (units of work), since each writes a file to the job's working directory."""
SPREAD_LOTS = 256
"""The target number of work units for a small task, so that every rank gets some."""
MAX_LOT_BYTES = 256 * 2**20
"""The lot size that bounds the work a rank loses in a failure, unless ``MAX_LOTS`` or a large file forces more."""
MIN_LOT_BYTES = 2**20
REQUEST_BYTES = 64 * 1024
"""The fixed cost of a read request, expressed in bytes."""


def cut(sizes: ArrayLike, lot_bytes: int) -> list[range]:
    """Split items into consecutive ranges of about ``lot_bytes`` each, or larger to stay within ``MAX_LOTS``."""
    weights = np.asarray(sizes, np.int64)
    if not len(weights):
        return []
    lot_bytes = max(lot_bytes, -(-(int(weights.sum()) + 1) // MAX_LOTS))
    lots = (np.cumsum(weights) - weights) // lot_bytes
    borders = [0, *(np.flatnonzero(np.diff(lots)) + 1).tolist(), len(weights)]
    return [range(first, end) for first, end in pairwise(borders)]


def cut_for_reading(sizes: ArrayLike) -> list[range]:
    """Split files into work units sized for load balancing, for tasks whose result does not depend on the split."""
    weights = np.asarray(sizes, np.int64) + REQUEST_BYTES
    return cut(weights, min(MAX_LOT_BYTES, max(MIN_LOT_BYTES, int(weights.sum()) // SPREAD_LOTS)))


def assign_lots(sizes: Sequence[int], rank: int, world_size: int) -> list[int]:
    """Return the indices of the lots (work units) of ``rank``; the largest go first, each to the least loaded rank.

    Finished lots are assigned too, because ranks on one node share a directory and could disagree on which are
    finished.
    """
    loads = [(0, worker) for worker in range(world_size)]
    assigned = []
    for number in sorted(range(len(sizes)), key=lambda index: -sizes[index]):
        load, taker = loads[0]
        heapq.heapreplace(loads, (load + sizes[number] + 1, taker))
        if taker == rank:
            assigned.append(number)
    return sorted(assigned)
