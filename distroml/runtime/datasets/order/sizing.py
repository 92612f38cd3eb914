"""Chooses the number of lanes (contiguous slices read in parallel) of a dataset, and estimates its working set.

This module does not need numpy.

A job stores its lanes at submission, but a user's own loop recomputes them at every start. The result of ``lanes_for``
must therefore never change.
"""

from __future__ import annotations

from typing import Final

from distroml.model.datasets.dataset import Extent, Lanes

SHUFFLED: Final = "lanes/1"
SEQUENTIAL: Final = "sequential/1"

USUAL_LANES: Final = 64
FEWEST_LANES: Final = 8
"""The minimum lane count for datasets with very large chunks, unless they have too few samples."""
LANE_SAMPLES: Final = 64
"""The minimum number of samples per lane. With fewer, the same samples would share a batch in every epoch."""
WINDOW_CHUNKS: Final = 16
WINDOW_BYTES: Final = 16 * 1024**2
WORKING_SET_BYTES: Final = 4 * 1024**3
"""The target for the combined working set of all lanes. Datasets with large chunks get fewer lanes to meet it."""


def lanes_for(extent: Extent, *, workers: int = 1, shuffle: bool = True) -> Lanes:
    """Choose how many dataset slices (lanes) a job with ``workers`` logical shards reads, and their shuffle window.

    With chunks of typical size, the result is the same for up to 64 workers.
    """
    if not shuffle:
        return Lanes(order=SEQUENTIAL, count=1, window_chunks=1)
    chunk_bytes = _mean_chunk_bytes(extent)
    window = max(1, min(WINDOW_CHUNKS, WINDOW_BYTES // chunk_bytes))
    count = USUAL_LANES
    if extent.size_bytes > WORKING_SET_BYTES:
        count = max(
            FEWEST_LANES, min(count, _power_below(WORKING_SET_BYTES // (window * chunk_bytes)))
        )
    count = max(count, _power_below(2 * workers - 1))
    count = min(count, _power_below(extent.samples // LANE_SAMPLES))
    return Lanes(order=SHUFFLED, count=count, window_chunks=window)


def working_set_bytes(extent: Extent, lanes: Lanes, shards_here: int, shards: int) -> int:
    """Estimate the stored bytes that a host needs at once to compute ``shards_here`` of the logical shards.

    The estimate is one window per lane, plus 50% for read-ahead.
    """
    divides = lanes.count % shards == 0 or shards % lanes.count == 0
    lanes_per_shard = -(-lanes.count // shards) + (not divides)
    local_lanes = min(lanes.count, lanes_per_shard * shards_here)
    windows_bytes = local_lanes * lanes.window_chunks * _mean_chunk_bytes(extent) * 3 // 2
    own_bytes = extent.size_bytes * local_lanes // lanes.count
    return min(extent.size_bytes, min(windows_bytes, own_bytes) + extent.largest_chunk_bytes)


def _mean_chunk_bytes(extent: Extent) -> int:
    return max(1, extent.size_bytes // max(1, extent.chunks))


def _power_below(number: int) -> int:
    """Return the largest power of two that does not exceed ``number``, and at least 1."""
    return 1 << max(0, number.bit_length() - 1)
