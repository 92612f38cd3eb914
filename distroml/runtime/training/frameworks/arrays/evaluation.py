"""Evaluates held-out samples in fixed chunks, summed in order, so the result is independent of the world size."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from distroml.runtime.training.frameworks.arrays.engine import Arrays
from distroml.runtime.training.step.dist import Dist

MAX_GATHERED = 1 << 20
"""The maximum number of values in one all-gather, unless a single chunk per rank exceeds it."""


def sum_over_chunks(measure: Callable[[int], Arrays], chunks: int, dist: Dist) -> Arrays:
    """Sum the results of ``measure`` over all chunks, which are assigned to the ranks round-robin.

    Raises:
        CollectiveBroken: another rank is gone.
    """
    ranks = dist.world_size
    # A rank beyond the last chunk computes it for the names and shapes alone.
    first = measure(min(dist.rank, chunks - 1))
    names = sorted(first)
    sizes = [np.size(first[name]) for name in names]
    total = np.zeros(sum(sizes))

    def row_of(chunk: int) -> np.ndarray:
        if chunk >= chunks:
            return np.zeros_like(total)
        sums = first if chunk < ranks else measure(chunk)
        return np.concatenate([np.ravel(sums[name]) for name in names], dtype=np.float64)

    starts, at_once = range(0, chunks, ranks), max(1, MAX_GATHERED // (ranks * len(total)))
    for at in range(0, len(starts), at_once):
        own = np.concatenate([row_of(start + dist.rank) for start in starts[at : at + at_once]])
        gathered = np.array(dist.all_gather(own.tolist())).reshape(ranks, -1, len(total))
        for row in gathered.swapaxes(0, 1).reshape(-1, len(total)):
            total += row
    parts = zip(names, np.split(total, np.cumsum(sizes)[:-1]), strict=True)
    return {name: part.reshape(np.shape(first[name])) for name, part in parts}
