"""Gradient compression: the codecs, and the error feedback that compensates for what they drop.

A codec works on each logical shard by itself, and sums are added in shard order, so the result is bitwise identical for any number of ranks.
Exact sums belong to ``gradients``, and keeping the feedback through failures to ``strategies`` and ``elastic``.
"""
