"""File-based datasets: formats, indexing, storage backends, caching and reading.

Workers, nodes and users' own processes all use this library, whose core needs neither a cluster nor torch. ``order``
computes the order of samples, and ``cache.server`` caches data on a node for its workers.
"""
