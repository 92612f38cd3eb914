"""Sums gradients across ranks with bitwise identical results: buckets, summation order and algorithms.

The transports are in ``training.communication``, and the optimizer update belongs to ``training.step``.
"""
