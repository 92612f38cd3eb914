"""Gradient compression: the codecs, and the error feedback that compensates for what they drop.

A codec compresses each logical shard separately, and sums run in shard order, so the result is bitwise identical for
any number of ranks. Exact sums belong to ``gradients``. Preserving the error feedback across failures belongs to
``strategies`` and ``recovery``.
"""
