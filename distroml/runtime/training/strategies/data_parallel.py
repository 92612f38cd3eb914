"""``data_parallel``: each rank holds the whole state, and all make the same update from the summed gradients."""

from __future__ import annotations

from distroml.runtime.training.loop.strategy import Strategy


class DataParallel(Strategy):
    """The strategy in which every rank holds the whole state, and applies the same update.

    Nothing is sharded, and the ranks need not vote on an update, since after a failure the most advanced rank has
    everything.
    """
