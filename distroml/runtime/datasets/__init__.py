"""File-based datasets: formats, indexing, storage backends, caching and reading.

Workers, nodes and users' own processes all use this library, whose core needs neither a cluster nor torch. ``order``
computes the order of samples, and ``cache.server`` caches data on a node for its workers.

A dataset may be far larger than any disk, yet a new rank must resume at any step in the same order. A dataset is
therefore indexed as hashed chunks, and the order is computed from the step, so a reader has no state to recover. A job
pins the versions that it opens in the log, so every restart reads the same data.

The output of a format's ``scan`` must never change, because it determines the digest and so the order of the samples.
Readers evaluate a filter again, so its meaning must never change either.

Chunks from every source are verified against their hashes. Only the agent writes to a node's cache, so only the agent
needs a bucket's credentials. A process that waits for a chunk reports that, so that the leader does not take the wait
for a hang.
"""
