"""Sharded parameters and optimizer state: partitioning, storage, updates, and the exchange of gradients and weights.

The state is split into a fixed set of **pieces**. Each piece has several **holders**: one **owner**, and any
**buddies** for redundancy. Every holder receives the piece's summed gradients and applies the same update with the
user's optimizer. Only ``base`` depends on adapters.
"""
