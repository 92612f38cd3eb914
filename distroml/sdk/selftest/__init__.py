"""``distroml selftest``: qualifies a cluster with ordinary jobs, through the public API.

``checks`` submit ``programs`` through ``jobs``, ``verdicts`` judge what those recorded, and ``report`` makes that fit to share.
"""
