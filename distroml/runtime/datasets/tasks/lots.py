"""How work is cut into lots, and which rank takes which. Pure."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import ArrayLike

MAX_LOTS = 4096
"""Each leaves a file in the job's working directory."""
SPREAD_LOTS = 256
"""Even little work is cut into about so many, so that all ranks have some."""
MAX_LOT_BYTES = 256 * 2**20
"""What a failure costs a rank, while there are not too many lots and no file is larger."""
MIN_LOT_BYTES = 2**20
REQUEST_BYTES = 64 * 1024
"""Reading anything at all takes about as long as reading so much."""


def cut(sizes: ArrayLike, lot_bytes: int) -> list[range]:
    """Runs of consecutive items of about ``lot_bytes`` each, or more where there would be over ``MAX_LOTS``."""
    weights = np.asarray(sizes, np.int64)
    if not len(weights):
        return []
    lot_bytes = max(lot_bytes, -(-(int(weights.sum()) + 1) // MAX_LOTS))
    lots = (np.cumsum(weights) - weights) // lot_bytes
    borders = [0, *(np.flatnonzero(np.diff(lots)) + 1).tolist(), len(weights)]
    return [range(first, end) for first, end in pairwise(borders)]


def cut_for_reading(sizes: ArrayLike) -> list[range]:
    """Lots for work whose outcome does not depend on them."""
    weights = np.asarray(sizes, np.int64) + REQUEST_BYTES
    return cut(weights, min(MAX_LOT_BYTES, max(MIN_LOT_BYTES, int(weights.sum()) // SPREAD_LOTS)))


def dealt(sizes: Sequence[int], rank: int, world_size: int) -> list[int]:
    """The lots of one rank. The largest are dealt first, each to the rank that has least.

    Finished lots are dealt too: ranks on one node share a directory, and would not agree on which those are.
    """
    loads = [(0, one) for one in range(world_size)]
    own = []
    for number in sorted(range(len(sizes)), key=lambda one: -sizes[one]):
        load, taker = loads[0]
        heapq.heapreplace(loads, (load + sizes[number] + 1, taker))
        if taker == rank:
            own.append(number)
    return sorted(own)
