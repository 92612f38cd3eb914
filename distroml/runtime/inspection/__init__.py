"""Inspection of a running job from any node: stack dumps of its ranks, and ``distroml exec``.

The API calls ``cluster``, which reaches a rank's node through ``exchange``. There, ``local_stacks`` and ``sessions``
serve the requests.
"""
