"""``data_parallel``: each rank holds the whole state, and all make the same update from the summed gradients."""

from __future__ import annotations

from distroml.runtime.training.loop.strategy import Strategy


class DataParallel(Strategy):
    """It has no pieces and needs no vote: whichever rank is furthest after a failure has everything."""
