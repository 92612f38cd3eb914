"""``distroml selftest``: qualifies a cluster with ordinary jobs, through the public API.

The module ``checks`` submits the ``programs`` through ``jobs``, ``verdicts`` evaluates their records, and ``report``
formats the results for sharing.
"""
