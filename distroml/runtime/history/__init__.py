"""The history of jobs' metrics and logs, which every node can serve for all jobs.

``records`` are written to ``storage`` and copied between nodes by ``replication``. ``queries``, ``series`` and
``log_pages`` read them; ``following`` and ``cursors`` stream them. A node that does not store all history
(``placement``) queries one that does (``forwarding``).

A *stream* is the numbered sequence of metric or log records from one rank in one generation. Its *head* is the sequence
number that follows its last record.

History is too large for the Raft log. Only a rank's node writes its streams, and a replica accepts only the next
record, so two nodes synchronize by comparing lengths. Voters store everything, and so do the learners of a small
cluster. With only one voter in a large cluster, the history of that voter's own ranks has no second copy.

At a size limit, the oldest records go first. Dropped metrics are summarized, so that plots still start at the first
step.
"""
