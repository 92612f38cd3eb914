"""How many lanes a dataset is read in, and how many of its bytes are then in use at a time. Pure, and without numpy.

A job keeps the lanes that it was submitted with, but a loop of a user asks again each time it starts. So what ``lanes_for``
gives for a dataset never changes.
"""

from __future__ import annotations

from typing import Final

from distroml.model.datasets.dataset import Extent, Lanes

SHUFFLED: Final = "lanes/1"
SEQUENTIAL: Final = "sequential/1"

USUAL_LANES: Final = 64
FEWEST_LANES: Final = 8
"""Of a dataset with very large chunks, unless it has too few samples for them."""
LANE_SAMPLES: Final = 64
"""Fewest samples of a lane: with fewer, the same ones would meet in a batch in each epoch."""
WINDOW_CHUNKS: Final = 16
WINDOW_BYTES: Final = 16 * 1024**2
WORKING_SET_BYTES: Final = 4 * 1024**3
"""Large chunks make for fewer lanes, so that their combined working set is no larger than this."""


def lanes_for(extent: Extent, *, workers: int = 1, shuffle: bool = True) -> Lanes:
    """The lanes of a job with so many logical shards. For chunks of usual size they are the same up to 64 workers."""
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
    """About how many stored bytes a host needs at a time that computes ``shards_here`` of the logical shards.

    That is a window of each of their lanes, and half as much again for the windows that are read ahead.
    """
    divides = lanes.count % shards == 0 or shards % lanes.count == 0
    of_shard = -(-lanes.count // shards) + (not divides)
    own = min(lanes.count, of_shard * shards_here)
    windows_bytes = own * lanes.window_chunks * _mean_chunk_bytes(extent) * 3 // 2
    own_bytes = extent.size_bytes * own // lanes.count
    return min(extent.size_bytes, min(windows_bytes, own_bytes) + extent.largest_chunk_bytes)


def _mean_chunk_bytes(extent: Extent) -> int:
    return max(1, extent.size_bytes // max(1, extent.chunks))


def _power_below(number: int) -> int:
    """The largest power of two that is not above ``number``; at least 1."""
    return 1 << max(0, number.bit_length() - 1)
