"""Building blocks for the memory snapshots of a script, shared by all recovery mechanisms.

``models``, ``optimizers`` and ``randomness`` read and restore those kinds of state. ``pickling`` separates any other
value from its tensors, ``plain_bytes`` encodes values that are compared as bytes, ``digests`` hashes tensors, and
``memory`` copies them to the host. ``addresses`` keeps restored tensors where they are.
"""
