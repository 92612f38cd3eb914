"""Consensus: one replicated log for the whole cluster, on every node, with no special node.

``raft`` orders entries, over ``transport``. A ``proposer`` gets a command into the log; ``machine`` and its
``handlers`` apply it to the ``state``, of which each node has a ``replica``.

Reads are local by default. A node that does not know a job first catches up with the leader, since another node may
have just accepted it. After a restart, a node answers 503 until it has applied everything that was acknowledged before,
so it never denies an existing job.

A leader appends only entries that it can decode. A committed entry that a node cannot decode must therefore come from a
newer version, and the node stops rather than diverge.

A *learner* follows the log, but belongs to no quorum. Learners have no links to each other, so voters relay what they
must exchange. With many learners, voters limit their sending rates, so that their work does not grow with learners
times commits.
"""
