"""The history of jobs' metrics and logs, which every node can serve for all jobs.

``records`` are written to ``storage`` and copied between nodes by ``replication``. ``queries``, ``series`` and
``log_pages`` read them; ``following`` and ``cursors`` stream them. A node that does not store all history
(``placement``) queries one that does (``forwarding``).

A *stream* is the numbered sequence of metric or log records from one rank in one generation. Its *head* is the sequence
number that follows its last record.
"""
