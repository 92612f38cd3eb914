"""Tracking of data loaders, so that a replacement process can resume at the lost process's batch.

A loader is only observed while it runs: no generator is seeded, and no batch is loaded twice. ``tracking`` is the entry point.
It picks ``indexed`` for a map-style dataset, whose earlier batches can be skipped, and ``streams`` for whatever must be read again.
"""
