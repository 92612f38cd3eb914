"""Checkpoint format, writing, reading, committing and replication.

Nothing in this package imports torch: it treats a shard as named byte ranges. ``checkpointing.checkpointer`` converts
between those ranges and tensors.
"""
