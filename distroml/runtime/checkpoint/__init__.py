"""Checkpoints: their ``format`` and ``replicas``, what a worker writes and reads, what the agent commits.

Nothing in this package imports torch or numpy: a shard is named byte ranges. ``checkpointing.checkpointer`` turns tensors
into them and back.
"""
