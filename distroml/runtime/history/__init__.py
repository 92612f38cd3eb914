"""Metrics and logs, which every node can serve for all jobs.

``records`` are kept in ``storage`` and copied between nodes by ``replication``. ``queries``, ``series`` and
``log_pages`` read them; ``following`` and ``cursors`` stream them. A node that does not keep
all history (``placement``) asks one that does (``forwarding``).
"""
