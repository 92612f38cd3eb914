"""Tracks and merges the buffers and attributes that a step changes, apart from weights and optimizers.

Values alone cannot distinguish a count of calls from a count of tokens, or a sum from a mean. The source code that
changes them is therefore analyzed once (``reading``) to assign each a merge rule (``rules``). Nothing is traced, so
kernels, compiled code and speed are unaffected.
"""
