"""Turns a dataset, a data loader or a stream into each rank's batches, in a deterministic order.

The order itself is computed in ``datasets.order``.
"""
